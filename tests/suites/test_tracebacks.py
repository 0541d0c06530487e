"""The traceback of a handler's error is about the application's code."""

import asyncio
import subprocess
import sys
import traceback
from dataclasses import dataclass
from pathlib import Path

import pytest
from pymongo.errors import DuplicateKeyError

import saferetry
from saferetry import App
from saferetry.errors import TransactionUsageError
from saferetry.testing import MockClient, deliver_twice, drain, feed_async
from tests.support import random_name
from tests.support.driving import api, done, short_heartbeats
from tests.support.service import service
from tests.support.shop import consumer_settings

__all__ = ["api", "service", "short_heartbeats"]

pytestmark = pytest.mark.both_runners

MAX_FRAMES = 10
OURS = str(Path(saferetry.__file__).parent)


def assert_is_short(text: str, *functions: str) -> None:
    """Check a printed traceback: it names these functions in this order, and few frames of ours."""
    assert text.count(OURS) <= MAX_FRAMES, text
    positions = [text.index(f"in {name}\n") for name in functions]
    assert positions == sorted(positions), text


def printed(error: BaseException) -> str:
    return "".join(traceback.format_exception(error))


@pytest.fixture
def insert_twice(service):
    async def insert_twice(key):
        await service.insert("same")
        await service.insert("same")

    return insert_twice


async def test_server_error_shows_the_caller_the_handler_and_the_driver(service, insert_twice):
    async def caller():
        await done(service.once()(insert_twice)("a"))

    with pytest.raises(DuplicateKeyError) as raised:
        await caller()
    assert_is_short(printed(raised.value), "caller", "insert_twice", "insert_one")


async def test_error_that_the_handler_catches_and_prints_is_short(service, insert_twice):
    @service.once()
    async def handle(key):
        try:
            await insert_twice(key)
        except DuplicateKeyError:
            return traceback.format_exc()

    assert_is_short(await done(handle("a")), "handle", "insert_twice", "insert_one")


async def test_nested_handlers_and_causes_share_the_limit(service, insert_twice):
    @service.once()
    async def translate(key):
        try:
            await (done(translate(key - 1)) if key else insert_twice(key))
        except Exception as exc:
            raise LookupError(key) from exc

    with pytest.raises(LookupError) as raised:
        await done(translate(11))
    text = printed(raised.value)
    assert_is_short(text, "insert_twice")
    assert text.count("raise LookupError(key) from exc") == 12


async def test_error_of_saferetry_shows_where_it_was_raised(service):
    @service.once()
    async def handle(key):
        await done(service.db.command("ping"))

    with pytest.raises(TransactionUsageError) as raised:
        await done(handle("a"))
    assert_is_short(printed(raised.value), "handle")
    assert traceback.extract_tb(raised.value.__traceback__)[-1].filename.startswith(OURS)


async def test_deliver_twice_keeps_it_short(service, insert_twice):
    with pytest.raises(DuplicateKeyError) as raised:
        await done(deliver_twice(service.once()(insert_twice), "a"))
    assert_is_short(printed(raised.value), "insert_twice")


async def test_feed_and_the_log_keep_it_short(service, insert_twice, caplog):
    service.app.topic("orders")(service.api.function(insert_twice))
    with pytest.raises(DuplicateKeyError) as raised:
        await feed_async(service.app, "orders", b"order")
    assert_is_short(printed(raised.value), "insert_twice")
    assert_is_short(caplog.text, "insert_twice")


async def test_log_with_details_keeps_it_short(service, insert_twice, caplog, monkeypatch):
    monkeypatch.setenv("SAFERETRY_ERROR_DETAILS", "true")
    with pytest.raises(DuplicateKeyError):
        await done(service.once()(insert_twice)("a"))
    assert_is_short(caplog.text, "insert_twice")


@pytest.mark.parametrize("method", ["run", "serve"])
def test_error_that_ends_a_consumer_is_short(shop, method):
    app = shop.app()

    @app.topic(shop.name)
    def insert_twice(message):
        for _ in range(2):
            app.client[shop.db.name].effects.insert_one({"_id": 1})

    shop.produce([1])
    settings = consumer_settings(shop.kafka, {})
    with pytest.raises(DuplicateKeyError) as raised:
        app.run(settings) if method == "run" else asyncio.run(app.serve(settings))
    assert_is_short(printed(raised.value), "insert_twice")


def test_drain_keeps_it_short():
    app = App(random_name("app"), MockClient())

    @app.after_commit
    def notify():
        app.client.test.mails.insert_many([{"_id": 1}, {"_id": 1}])

    app.once(key="key")(lambda key: notify())("a")
    with pytest.raises(Exception, match="batch op") as raised:
        drain(app)
    assert printed(raised.value).count(OURS) <= 3


def test_error_that_refuses_assignments_arrives_as_it_is():
    @dataclass(frozen=True)
    class DeclinedError(Exception):
        reason: str

    @App(random_name("app"), MockClient()).once(key="key")
    def handle(key):
        raise DeclinedError("no funds")

    with pytest.raises(DeclinedError) as raised:
        handle("a")
    assert_is_short(printed(raised.value), "handle")


@pytest.mark.parametrize("details", ["true", "false"])
def test_stop_iteration_stays_what_it_is(monkeypatch, details):
    monkeypatch.setenv("SAFERETRY_ERROR_DETAILS", details)
    app = App(random_name("app"), MockClient())

    @app.once(key="key")
    def handle(key):
        next(app.client.test.empty.find())

    with pytest.raises(StopIteration):
        handle("a")


def test_stop_iteration_of_a_nested_handler_stays_what_it_is(monkeypatch):
    """The log shortens the error first, which could leave the outer handler as its first frame."""
    monkeypatch.setenv("SAFERETRY_ERROR_DETAILS", "true")
    app = App(random_name("app"), MockClient())

    @app.once(key="key")
    def reserve(key):
        next(app.client.test.empty.find())

    @app.once(key="key")
    def order(key):
        reserve(key)

    with pytest.raises(StopIteration):
        order("a")


USERS_TESTS = """
import asyncio
from saferetry import App
from saferetry.testing import AsyncMockClient, MockClient

def test_sync():
    @App("sync", MockClient()).once(key="key")
    def refund(key):
        assert key == "known"
    refund("unknown")

def test_async():
    @App("async", AsyncMockClient()).once(key="key")
    async def refund(key):
        assert key == "known"
    asyncio.run(refund("unknown"))
"""


def test_report_of_pytest_is_short(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    (tmp_path / "test_refund.py").write_text(USERS_TESTS)
    command = [sys.executable, "-m", "pytest", "--tb=short", "-p", "no:cacheprovider"]
    report = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    _, *failures = report.stdout.split("_ test_")
    assert len(failures) == 2, report.stdout
    for text in failures:
        assert_is_short(text, "refund")
