"""Retries under the timeouts that an application gives the driver."""

from contextlib import ExitStack, nullcontext

import pymongo
import pytest
from pymongo.errors import ConnectionFailure, PyMongoError, ServerSelectionTimeoutError

from saferetry import App, Settings
from saferetry._base import backoff
from tests.support import PATIENCE
from tests.support.clock import shorten_backoff
from tests.support.driving import done

INCREMENT = {"$inc": {"n": 1}}
TRANSIENT = {"errorCode": 262, "errorLabels": ["RetryableWriteError"]}


@pytest.fixture
def exact_backoff(monkeypatch):
    monkeypatch.setattr(backoff, "OPERATION", backoff.Backoff(multiplier=0.1, max=0.5, jitter=0))


async def read_in_session(orders):
    await done(orders.find_one(session=orders.database.client.start_session()))


async def commit(orders):
    session = orders.database.client.start_session()
    await done(session.start_transaction())
    await done(orders.update_one({"_id": 0}, INCREMENT, session=session))
    await done(session.commit_transaction())


CALLS = {
    "update": lambda orders: orders.update_one({"_id": 0}, INCREMENT),
    "insert": lambda orders: orders.insert_many([{"n": 7}]),
    "distinct": lambda orders: orders.distinct("n"),
    "find": read_in_session,
    "commitTransaction": commit,
}


@pytest.mark.usefixtures("exact_backoff")
@pytest.mark.parametrize("command", CALLS)
@pytest.mark.parametrize("timeout_ms", [30_000, 0, None], ids=["client", "unlimited", "block"])
async def test_retries_go_on_and_back_off_after_the_first(store, driven_clock, command, timeout_ms):
    orders = store.orders(timeoutMS=timeout_ms, socketTimeoutMS=0)
    block = pymongo.timeout(30) if timeout_ms is None else nullcontext()
    with store.fail(command, times=5, **TRANSIENT), block:
        await done(CALLS[command](orders))
    assert driven_clock.waits == pytest.approx([0.1, 0.2, 0.4, 0.5])
    assert store.log.sends(command) == 6


@pytest.mark.usefixtures("driven_clock")
async def test_driver_retries_until_the_clients_timeout_without_a_retry_budget(store):
    orders = store.orders(timeoutMS=int(1000 * PATIENCE), retry_ms=0)
    with store.fail("update", times=4, **TRANSIENT):
        await done(orders.update_one({"_id": 0}, INCREMENT))
    with store.fail("find", times=4, errorCode=262):
        assert (await done(orders.find_one({"_id": 0})))["n"] == 1
    assert (store.log.sends("update"), store.log.sends("find")) == (5, 5)


@pytest.mark.usefixtures("exact_backoff")
async def test_commit_of_a_handler_backs_off_too(store, driven_clock, database_name):
    orders = store.orders(timeoutMS=30_000)

    @App(store.name, orders.database.client, database=database_name).once(key="key")
    @store.api.function
    async def count(key):
        await done(orders.update_one({"_id": 0}, INCREMENT))

    await done(count("first"))
    driven_clock.waits.clear()
    with store.fail("commitTransaction", times=3, **TRANSIENT):
        await done(count("second"))
    assert driven_clock.waits == pytest.approx([0.1, 0.2])
    assert store.values() == [2, 0, 0]


async def test_pause_leaves_half_of_the_time_for_the_resend(store, driven_clock, monkeypatch):
    shorten_backoff(monkeypatch, 100, "OPERATION")
    store.lose_replies("update", times=2)
    await done(store.orders(timeoutMS=30_000).update_one({"_id": 0}, INCREMENT))
    [wait] = driven_clock.waits
    assert (wait <= 15, store.values()) == (True, [1, 0, 0])


async def test_overload_gets_only_the_drivers_backoff(store, driven_clock):
    labels = ["RetryableError", "SystemOverloadedError"]
    with store.fail("update", errorCode=462, errorLabels=labels), pytest.raises(PyMongoError):
        await done(store.orders(timeoutMS=30_000).update_one({"_id": 0}, INCREMENT))
    assert (store.log.sends("update"), driven_clock.waits) == (3, [])


@pytest.mark.parametrize("timeout_ms", [30_000, None])
async def test_write_that_was_sent_outlasts_overload(store, driven_clock, timeout_ms):
    labels = ["RetryableError", "SystemOverloadedError"]
    overload = store.fail("update", times=3, errorCode=462, errorLabels=labels)
    with ExitStack() as stack:
        store.proxy.arm(command="update", on_hit=lambda: stack.enter_context(overload))
        await done(store.orders(timeoutMS=timeout_ms).update_one({"_id": 0}, INCREMENT))
    assert (store.log.sends("update"), store.values()) == (5, [1, 0, 0])


@pytest.mark.usefixtures("patient_handshakes")
async def test_slow_write_gets_a_longer_wait_although_the_timeout_is_zero(store):
    orders = store.orders(timeoutMS=0, socketTimeoutMS=200)
    with store.fail("update", times=20, blockConnection=True, blockTimeMS=300):
        await done(orders.update_one({"_id": 0}, INCREMENT))
    assert (store.log.sends("update") < 20, store.values()) == (True, [1, 0, 0])


async def test_disabled_client_does_not_pause(store, driven_clock):
    options = {"appName": store.app_name, "timeoutMS": 30_000, "saferetry": Settings(disabled=True)}
    client = store.api.client(store.proxy.uri(), store.log, **options)
    with store.fail("find", times=3, **TRANSIENT):
        await read_in_session(client.shop[store.name])
    assert (store.log.sends("find"), driven_clock.waits) == (4, [])


async def test_write_that_was_sent_outlasts_the_selection_timeout(store, driven_clock, monkeypatch):
    shorten_backoff(monkeypatch, 4, "OPERATION")
    store.lose_replies("update", times=5)
    await done(store.orders(serverSelectionTimeoutMS=5_000).update_one({"_id": 0}, INCREMENT))
    assert (sum(driven_clock.waits), store.values()) == (16, [1, 0, 0])


async def test_selection_timeout_ends_the_retries_of_a_read(store, driven_clock, monkeypatch):
    shorten_backoff(monkeypatch, 4, "OPERATION")
    store.lose_replies("find", times=5)
    with pytest.raises(ConnectionFailure):
        await done(store.orders(serverSelectionTimeoutMS=5_000).find_one())
    assert sum(driven_clock.waits) == 5


@pytest.mark.deadline_may_pass_first
async def test_selection_timeout_ends_a_write_that_was_not_sent(store, caplog):
    caplog.set_level("INFO", "saferetry")
    store.proxy.arm(mode="refuse_new")
    with pytest.raises(ServerSelectionTimeoutError, match="nothing was sent"):
        await done(store.orders(serverSelectionTimeoutMS=100).update_one({"_id": 0}, INCREMENT))
    assert "attempt 1" in caplog.text
    assert "still retrying" not in caplog.text
