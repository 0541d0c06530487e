"""The option in whole runs of pytest."""

import shutil
from functools import partial
from pathlib import Path

import pytest

from tests.tools.rerun_plugin.running import OPTION, ROOT, line_of, run_pytest

pytestmark = pytest.mark.slow  # starts many processes

WEB_CASES = Path(__file__).with_name("web_cases.py")

PHASES = """
import pytest
from saferetry import App
from saferetry.testing import MockClient

client = MockClient()
seen = set()

@App("shop", client).once(key="name")
def register(name, use_cache=True):
    if not (use_cache and name in seen):
        seen.add(name)
        client.shop.customers.insert_one({})

@pytest.fixture
def customer():
    register("ada")

@pytest.fixture
def strict_mock():
    yield
    raise AssertionError("two requests were sent")

def test_setup(customer): pass
def test_innocent(): pass
def test_teardown(strict_mock): register("bob", use_cache=False)
def test_unrelated(): assert False

@pytest.mark.xfail
def test_expected(): register("eve")
"""
ADOPTED = """
import runpy, sys

def test_events(monkeypatch):
    monkeypatch.syspath_prepend({root!r})
    monkeypatch.setattr(sys, "argv", ["", "after", "2026-01-01T10:00"])
    runpy.run_module("tests.suites.ecosystem.adoption")
    assert "mongomock" not in sys.modules
"""


@pytest.fixture
def uri(mongod, database_name):
    return mongod.uri.replace("/?", f"/{database_name}?")


@pytest.mark.django_backend
def test_frameworks_under_xdist(tmp_path, uri):
    shutil.copy(WEB_CASES, tmp_path)
    run = run_pytest(tmp_path, *OPTION, "-pxdist.plugin", "-n2", WEB_CASES.name, MONGODB_URI=uri)
    line = partial(line_of, WEB_CASES)

    assert run.failures.keys() == {"test_flask", "test_fastapi", "test_django"}, run.output
    assert "spend was refused a second attempt" in run.failures["test_flask"]
    assert f"  {line('stale user')}: write to user" in run.failures["test_flask"]
    assert f"  {line('used coupon')}: fastapi." in run.failures["test_fastapi"]
    assert f"ran twice:\n  {line('handler')}: place" in run.failures["test_django"]
    assert "6 handler calls ran twice: place (1), redeem (1), sign_up (4)." in run.summary
    assert [each for each in run.summary.splitlines() if each.startswith("  ")] == [
        f"  {line('out of stock')}: LookupError in place",
        f"    {line('order')}: write to shop_order",
        f"  {line('task')}: greet_user (from sign_up)",
        f"  {line('task')}: index_user (from sign_up)",
        f"  {line('search')}: search in Coupon (from redeem)",
    ]


def test_findings_go_to_the_test_that_has_caused_them(tmp_path):
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["saferetry.pytest_plugin"]')
    (tmp_path / "test_phases.py").write_text(PHASES)
    run = run_pytest(tmp_path, "--saferetry-rerun")
    assert run.passed == {"test_innocent", "test_expected"}
    assert "register made 1 write, but 0" in run.failures["test_setup"]
    assert "ran twice" in run.failures["test_teardown"]
    assert "saferetry" not in run.failures["test_unrelated"]


def test_the_adopted_application_passes(tmp_path, uri, admin, database_name):
    (tmp_path / "test_alerts.py").write_text(ADOPTED.format(root=str(ROOT)))
    run = run_pytest(tmp_path, *OPTION, MONGODB_URI=uri)
    assert run.failures == {}
    assert "12 handler calls ran twice" in run.summary
    assert "To review" not in run.summary
    assert sum(each["count"] for each in admin[database_name].alerts.find()) == 9
