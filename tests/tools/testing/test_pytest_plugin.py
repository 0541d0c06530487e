"""The pytest fixtures, as used by a project of its own."""

import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

USERS_TESTS = """
import pytest
import saferetry
from saferetry.testing import deliver_twice

pytest_plugins = ["saferetry.pytest_plugin"]
left_open = []


def test_leaves_a_transaction_open(replica_set_client):
    replica_set_client.admin.command("setParameter", transactionLifetimeLimitSeconds=3600)
    replica_set_client.shop.refunds.insert_one({})
    session = replica_set_client.start_session()
    session.start_transaction()
    replica_set_client.shop.refunds.insert_one({}, session=session)
    left_open.append(session)


@pytest.mark.parametrize("fixture", ["mock_client", "replica_set_client"] * 2)
def test_starts_empty(request, fixture):
    client = request.getfixturevalue(fixture)
    refunds = client.shop.refunds

    @saferetry.App("billing", client).once(key="order")
    def refund(order):
        refunds.insert_one({})

    deliver_twice(refund, 7)
    assert refunds.count_documents({}) == 1


def test_async(async_mock_client):
    assert isinstance(async_mock_client, saferetry.AsyncMongoClient)
"""


@pytest.mark.server
def test_each_test_gets_an_empty_server(tmp_path):
    (tmp_path / "test_billing.py").write_text(USERS_TESTS)
    result = subprocess.run(
        [sys.executable, "-m", "pytest", "-Werror", "-Wignore:datetime.datetime.utcnow"],
        cwd=tmp_path,
        env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert "6 passed" in result.stdout


def test_installing_saferetry_adds_no_plugin_to_pytest():
    metadata = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())
    assert "pytest11" not in metadata["project"].get("entry-points", {})
