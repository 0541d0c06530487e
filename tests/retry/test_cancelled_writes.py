"""A write that the program has given up on does not overwrite the program's next write."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest

from tests.support import eventually, running, wait_until_idle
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
