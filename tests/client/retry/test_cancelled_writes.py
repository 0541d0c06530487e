"""A write that the program has given up on does not overwrite the program's next write.

That holds for a handler too. A write that would not wait for it under PyMongo does not wait here.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext

import pymongo
import pytest

from saferetry import App
from tests.client.retry.loops import INCREMENT
from tests.support import PATIENCE, eventually, running, wait_until_idle
from tests.support.driving import done
from tests.support.failpoints import hold_updates

pytestmark = pytest.mark.both_runners

ORDER = {"_id": 1}
PAY = {"$set": {"state": "paid"}}


@pytest.mark.parametrize("is_resend", [False, True], ids=["first send", "resend"])
async def test_next_write_runs_after_the_cancelled_one(store, is_resend):
    def operations():
        return {(each.command, each.is_executing) for each in running(store.admin, store.app_name)}

    def is_held():
        # Once the server has begun an update, it lists the statement in place of the command.
        return store.log.sends("update") == 1 + is_resend and ("q", True) in operations()

    def next_write_has_ended_or_waits():
        return not store.direct.find_one(ORDER) or ("delete", False) in operations()

    def interrupt_and_release(release):
        try:
            eventually(is_held)
            store.interrupt()
            eventually(next_write_has_ended_or_waits)
        finally:
            release()

    orders = store.orders()
    # The server stops the first send, as it does when the write's `maxTimeMS` has expired.
    stop = store.fail("update", times=1, errorCode=50) if is_resend else nullcontext()
    with (
        stop,
        hold_updates(store.admin, orders.full_name) as release,
        ThreadPoolExecutor(1) as pool,
    ):
        helper = pool.submit(interrupt_and_release, release)
        await store.run_until_interrupted(lambda: orders.update_one(ORDER, PAY, upsert=True))
        await done(orders.delete_one(ORDER))  # unlike an update, it is not held
        helper.result()
    wait_until_idle(store.admin, store.app_name)
    assert store.direct.find_one(ORDER) is None


async def cancel_payment(store, orders):
    """Interrupt a write as soon as the server has begun it."""

    def has_begun():
        return any(each.command == "q" for each in running(store.admin, store.app_name))

    def interrupt():
        try:
            eventually(has_begun)
        finally:
            store.interrupt()

    with ThreadPoolExecutor(1) as pool:
        helper = pool.submit(interrupt)
        await store.run_until_interrupted(lambda: orders.update_one(ORDER, PAY))
        helper.result()


@contextmanager
def locked_order(store):
    with store.admin.start_session() as session:
        session.start_transaction()
        store.direct.update_one(ORDER, {"$set": {"state": "locked"}}, session=session)
        yield


async def failing_handler(store, orders, *, reads_first=False):
    """Return a handler that marks an order as failed, after a first call that has set it up."""

    async def mark_failed(order: int):
        if reads_first:  # a cursor has no `maxTimeMS`
            await done(orders.find({"_id": order}).to_list())
        # Unlike an update, it is not held by `hold_updates`.
        await done(orders.find_one_and_update({"_id": order}, {"$set": {"state": "failed"}}))

    app = App(store.app_name, orders.database.client, database=orders.database.name)
    handler = app.once(key="order")(store.api.function(mark_failed))
    await done(handler(0))
    return handler


async def test_update_many_by_id_does_not_wait_for_the_cancelled_write(store):
    orders = store.orders(socketTimeoutMS=1000 * PATIENCE)
    with locked_order(store):
        await cancel_payment(store, orders)
        await done(orders.update_many({"_id": 2}, INCREMENT))
        assert (store.values(), store.running()) == ([0, 0, 1], ["q"])
    cancelled, update = store.log.commands("update")
    assert update["lsid"] == cancelled["lsid"]
    assert (update["updates"][0]["multi"], "txnNumber" in update) == (True, False)


async def test_updates_by_id_are_resent_again_after_the_next_retryable_write(store):
    orders = store.orders(socketTimeoutMS=1000 * PATIENCE)
    with locked_order(store):
        await cancel_payment(store, orders)
        await done(orders.update_many({"_id": 2}, INCREMENT))
    await done(orders.update_one(ORDER, {"$set": {"state": "cancelled"}}))
    store.lose_replies("update")
    await done(orders.update_many({"_id": 2}, INCREMENT))
    wait_until_idle(store.admin, store.app_name)
    assert (store.values(), store.values("state")) == ([0, 0, 2], ["new", "cancelled", "new"])


async def test_handler_runs_after_the_cancelled_write(store):
    def release_once_the_handler_has_ended_or_waits(release):
        def has_ended_or_waits():
            operations = running(store.admin, store.app_name)
            waiting = [each.command for each in operations if not each.is_executing]
            return "findAndModify" in waiting or store.values("state")[1] == "failed"

        try:
            eventually(has_ended_or_waits)
        finally:
            release()

    orders = store.orders(socketTimeoutMS=1000 * PATIENCE)
    mark_failed = await failing_handler(store, orders)
    with hold_updates(store.admin, orders.full_name) as release, ThreadPoolExecutor(1) as pool:
        await cancel_payment(store, orders)
        helper = pool.submit(release_once_the_handler_has_ended_or_waits, release)
        await done(mark_failed(1))
        helper.result()
    wait_until_idle(store.admin, store.app_name)
    assert store.values("state") == ["failed", "failed", "new"]


@pytest.mark.slow
@pytest.mark.parametrize("reads_first", [False, True], ids=["write", "read"])
async def test_handler_outlasts_a_cancelled_write_that_stays_blocked(store, reads_first):
    orders = store.orders(socketTimeoutMS=1000)
    mark_failed = await failing_handler(store, orders, reads_first=reads_first)
    with locked_order(store):
        with pymongo.timeout(600):  # so that the write does not end by its own limit
            await cancel_payment(store, orders)
        await done(mark_failed(2))
        assert store.values("state") == ["failed", "new", "failed"]
