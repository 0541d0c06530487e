"""The time that a handler spends between its statements is not taken from its retry budget."""

from contextvars import Context

import pytest
from pymongo.errors import OperationFailure

from tests.support.clock import driven_clock
from tests.support.driving import done

__all__ = ["driven_clock"]

INCREMENT = {"$inc": {"n": 1}}
LONG_WORK = 305  # seconds; more than ten retry budgets


@pytest.fixture
def work(service, admin, driven_clock):
    """A function that spends a long time, during which the server ends the transaction."""
    service.plain_db.c.insert_one({"_id": 1, "n": 0})

    def spend_time():
        driven_clock.advance(LONG_WORK)
        session = service.log.commands("find")[-1]["lsid"]
        Context().run(admin.admin.command, "killSessions", [session])

    return spend_time


async def test_long_work_between_two_statements_costs_one_replay(service, work):
    @service.once()
    async def handle(key):
        await done(service.db.c.find_one({"_id": 1}))
        work()
        await done(service.db.c.update_one({"_id": 1}, INCREMENT))

    await done(handle("k"))
    assert (service.stored("n"), service.runs) == ([1], 1)
    assert service.log.sends("update") == 2


async def test_long_work_after_the_last_statement_costs_one_replay(service, work):
    @service.once()
    async def handle(key):
        await done(service.db.c.update_one({"_id": 1}, INCREMENT))
        await done(service.db.c.find_one({"_id": 1}))
        work()

    await done(handle("k"))
    assert (service.stored("n"), service.runs) == ([1], 1)


@pytest.mark.parametrize("changes", [1, 100])
async def test_long_handler_whose_read_changes_runs_twice_at_most(service, work, changes):
    @service.once()
    async def handle(key):
        await done(service.db.c.find_one({"_id": 1}))
        work()
        if service.runs <= changes:
            Context().run(service.plain_db.c.update_one, {"_id": 1}, INCREMENT)
        await service.insert(key, "d")

    if changes == 1:
        await done(handle("k"))
    else:
        with pytest.raises(OperationFailure):
            await done(handle("k"))
    assert service.runs == 2
    assert service.stored(collection="d") == (["k"] if changes == 1 else [])
