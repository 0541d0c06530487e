"""The guard's minute and its proofs, when a server is away or has just come back."""

import asyncio

import pytest
from pymongo import InsertOne, UpdateMany
from pymongo.errors import AutoReconnect, OperationFailure, PyMongoError

from saferetry._client.retry.guard import failure_index, multi_write
from saferetry.errors import RetryRefusedError
from tests.client.retry.loops import INCREMENT
from tests.support import PATIENCE
from tests.support.driving import done
from tests.support.service import async_only
from tests.support.store import retry_in_caller

KEY_NOT_FOUND = 211

WRITES = {
    "update_many": lambda orders: orders.update_many({}, INCREMENT),
    "bulk_write": lambda orders: orders.bulk_write([UpdateMany({}, INCREMENT)]),
}
writes = pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)


async def lose_reply(store, call):
    store.lose_replies("update", times=1)
    with pytest.raises(AutoReconnect):
        await done(call())


def during_next_wait(orders, monkeypatch, action):
    """Run a function while the collection's next call is waiting for a server."""
    client = orders.database.client
    select_server = client._select_server

    def select_after_action(*args, **kwargs):
        monkeypatch.setattr(client, "_select_server", select_server)
        action()
        return select_server(*args, **kwargs)

    monkeypatch.setattr(client, "_select_server", select_after_action)


@writes
@pytest.mark.parametrize(
    "options",
    [{"retry_ms": 90_000}, {"timeoutMS": int(1000 * PATIENCE)}],
    ids=["budget", "timeoutMS"],
)
async def test_prompt_retry_is_refused_however_long_it_waits(
    store, driven_clock, monkeypatch, write, options
):
    def outlast_the_minute():
        driven_clock.advance(85)
        failure_index.drop_expired(multi_write._failures)  # as any other write would
        assert not multi_write._failures

    monkeypatch.setattr(multi_write, "_failures", {})  # without those of other tests
    orders = store.orders(**options)
    await lose_reply(store, lambda: write(orders))
    during_next_wait(orders, monkeypatch, outlast_the_minute)
    with pytest.raises(RetryRefusedError):
        await done(write(orders))
    assert store.values() == [1, 1, 1]


@writes
async def test_equal_write_that_begins_after_the_minute_is_sent(store, driven_clock, write):
    orders = store.orders()
    await lose_reply(store, lambda: write(orders))
    driven_clock.advance(61)
    await done(write(orders))
    assert store.values() == [2, 2, 2]


@async_only
async def test_drop_during_the_wait_ends_the_refusal(store, monkeypatch):
    orders = store.orders()
    await lose_reply(store, lambda: orders.update_many({}, INCREMENT))
    client = orders.database.client
    select_server = client._select_server

    async def select_after_reload(*args, **kwargs):
        monkeypatch.setattr(client, "_select_server", select_server)
        await asyncio.create_task(orders.drop())
        store.direct.insert_one({"n": 0})
        return await select_server(*args, **kwargs)

    monkeypatch.setattr(client, "_select_server", select_after_reload)
    await orders.update_many({}, INCREMENT)
    assert store.values() == [1]


@writes
async def test_write_may_be_repeated_after_a_missing_key(store, write):
    orders = store.orders()
    with store.fail("update", times=1, errorCode=KEY_NOT_FOUND):
        assert await retry_in_caller(lambda: write(orders)) == ["OperationFailure"]
    assert store.values() == [1, 1, 1]


@writes
async def test_missing_key_in_a_write_concern_error_proves_nothing(store, write):
    orders = store.orders()
    error = {"code": KEY_NOT_FOUND, "errmsg": "no keys found"}
    with store.fail("update", times=1, writeConcernError=error), pytest.raises(OperationFailure):
        await done(write(orders))
    with pytest.raises(RetryRefusedError):
        await done(write(orders))
    assert store.values() == [1, 1, 1]


async def test_missing_key_at_a_second_command_proves_nothing_about_the_first(store):
    orders = store.orders()

    def write():
        return orders.bulk_write([UpdateMany({"t": 1}, INCREMENT), InsertOne({"_id": 3})])

    with store.fail("insert", times=1, errorCode=KEY_NOT_FOUND):
        errors = await retry_in_caller(write, attempts=1)
    with pytest.raises(RetryRefusedError):
        await done(write())
    assert errors == ["OperationFailure"]
    assert store.values() == [1, 1, 1]


async def test_time_limited_loop_stays_refused_with_refuse_repeats(
    store, driven_clock, monkeypatch
):
    monkeypatch.setenv("SAFERETRY_REFUSE_REPEATS", "true")
    orders = store.orders()
    errors = orders.database[f"{store.name}_errors"]
    store.lose_replies("update", times=1)
    ends = driven_clock.now + 30
    while driven_clock.now < ends:
        try:
            await done(orders.update_many({}, INCREMENT))
            break
        except (PyMongoError, RetryRefusedError) as exc:
            await done(errors.insert_one({"error": type(exc).__name__}))
            driven_clock.advance(0.25)
    assert await done(errors.count_documents({"error": "RetryRefusedError"})) == 119
    assert store.values() == [1, 1, 1]
