"""A loop that retries the refusal ends after ten of them, and so repeats little else."""

import asyncio
import logging

import pytest
import tenacity
from pymongo import UpdateMany, UpdateOne
from pymongo.errors import AutoReconnect, ServerSelectionTimeoutError

from saferetry.errors import RetryRefusedError
from tests.client.retry.loops import INCREMENT, reports_in
from tests.support.driving import done
from tests.support.service import async_only
from tests.support.store import retry_in_caller

REFUSALS = ["RetryRefusedError"] * 10
WRITES = {
    "update_many": lambda orders: orders.update_many({}, INCREMENT),
    "bulk_write": lambda orders: orders.bulk_write([UpdateMany({}, INCREMENT)]),
}
writes = pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)


async def in_new_task(call):
    """Make one try in a task of its own."""
    return await asyncio.create_task(call())


@writes
async def test_loop_that_retries_every_error_makes_twelve_tries(store, caplog, write):
    orders = store.orders()
    audit = orders.audit

    @tenacity.retry(stop=tenacity.stop_after_attempt(50))  # only to end a test that fails
    async def pay_bonus():
        await done(audit.insert_one({}))
        await done(write(orders))

    store.lose_replies("update", times=1)
    await pay_bonus()
    assert (store.direct.audit.count_documents({}), store.values()) == (12, [2, 2, 2])
    [error] = [each.message for each in caplog.records if each.levelno == logging.ERROR]
    assert error.startswith(f"{orders.full_name}: ")
    await done(write(orders))  # new work
    assert reports_in(caplog) == [error]


@writes
async def test_eleven_tries_write_once(store, write):
    orders = store.orders()
    store.lose_replies("update", times=1)
    errors = await retry_in_caller(lambda: write(orders), Exception, attempts=11)
    assert (errors, store.values()) == (["AutoReconnect", *REFUSALS], [1, 1, 1])


@writes
async def test_repeat_that_fails_too_gets_its_own_refusals(store, write):
    orders = store.orders()
    store.lose_replies("update", times=2)
    errors = await retry_in_caller(lambda: write(orders), Exception, attempts=50)
    assert errors == ["AutoReconnect", *REFUSALS] * 2


@pytest.mark.parametrize(
    "write",
    [
        WRITES["update_many"],
        lambda orders: orders.bulk_write([UpdateOne({"_id": n}, INCREMENT) for n in range(3)]),
    ],
    ids=["update_many", "retryable bulk_write"],
)
async def test_refuse_repeats_has_no_limit(store, monkeypatch, write):
    monkeypatch.setenv("SAFERETRY_REFUSE_REPEATS", "true")
    orders = store.orders(retry_ms=0)
    store.lose_replies("update", times=2)
    errors = await retry_in_caller(lambda: write(orders), Exception, attempts=31)
    assert (errors, store.values()) == (["AutoReconnect", *REFUSALS * 3], [1, 1, 1])


async def test_repeat_is_logged_only_when_it_is_sent(store, caplog, monkeypatch):
    def no_server(*_args, **_kwargs):
        raise ServerSelectionTimeoutError("no primary")

    orders, write = store.orders(retry_ms=0), WRITES["bulk_write"]
    store.lose_replies("update", times=1)
    await retry_in_caller(lambda: write(orders), Exception, attempts=11)
    with monkeypatch.context() as outage:
        outage.setattr(orders.database.client, "_select_server", no_server)
        with pytest.raises(ServerSelectionTimeoutError):
            await done(write(orders))
    assert reports_in(caplog) == []
    await done(write(orders))
    assert len(reports_in(caplog)) == 1


@async_only
@writes
async def test_tasks_do_not_use_up_each_others_refusals(store, caplog, write):
    orders = store.orders()

    async def fail():
        with pytest.raises(AutoReconnect):
            await write(orders)
        await all_have_failed.wait()

    def loop(attempts):
        return retry_in_caller(lambda: in_new_task(lambda: write(orders)), Exception, attempts)

    all_have_failed = asyncio.Barrier(12)
    store.lose_replies("update", times=12)
    await asyncio.gather(*(fail() for _ in range(12)))
    assert await asyncio.gather(*(loop(10) for _ in range(12))) == [REFUSALS] * 12
    assert store.values() == [12, 12, 12]
    assert await asyncio.gather(*(loop(1) for _ in range(12))) == [[]] * 12
    assert len(reports_in(caplog)) == 12


@async_only
async def test_task_counts_against_its_own_failure_first(store):
    orders, write = store.orders(), WRITES["update_many"]

    async def fail():
        with pytest.raises(AutoReconnect):
            await write(orders)
        await both_have_failed.wait()

    both_have_failed = asyncio.Barrier(2)
    store.lose_replies("update", times=2)
    other = asyncio.create_task(fail())
    await fail()
    await other
    assert await retry_in_caller(lambda: write(orders), Exception, attempts=10) == REFUSALS
    for _ in REFUSALS:
        with pytest.raises(RetryRefusedError):
            await in_new_task(lambda: write(orders))
