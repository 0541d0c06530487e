"""A queue moves on while the majority lags, and no call returns what a rollback can undo."""

import asyncio

import pytest
from pymongo import ReturnDocument, WriteConcern

from saferetry._engine.transaction.queues import QUEUES
from tests.suites.rollback.site import LAGGING, on_replica_set, through_mongos
from tests.support import eventually
from tests.support.driving import done
from tests.support.queues import INCREMENT, endless_turns, queue_up
from tests.support.service import async_only, sync_only

__all__ = ["endless_turns"]

pytestmark = [
    pytest.mark.usefixtures("endless_turns"),
    pytest.mark.slow,  # starts a replica set of three, or restarts a server
]

COUNTER = {"_id": LAGGING}


async def queue_for_numbers(site, before_they_go_on):
    """Return the futures of four calls that have queued to draw a number from one document."""
    app = site.app()
    orders = app.client[site.name].orders
    durable = site.db.orders.with_options(write_concern=WriteConcern("majority"))
    durable.insert_one({**COUNTER, "n": -1})

    @app.once(key="key")
    @site.api.function
    async def draw(key):
        after = ReturnDocument.AFTER
        counter = await done(orders.find_one_and_update(COUNTER, INCREMENT, return_document=after))
        return counter["n"]

    await done(draw("prepares the records"))
    site.log.clear()
    with site.db.client.start_session() as session:
        session.start_transaction(write_concern=WriteConcern(1))
        site.db.orders.update_one(COUNTER, INCREMENT, session=session)
        calls = await queue_up(site, draw, range(4))
        await asyncio.to_thread(before_they_go_on)
    return calls


async def check_numbers(site, calls):
    assert sorted(await asyncio.gather(*calls)) == [1, 2, 3, 4]
    assert site.values() == {LAGGING: 4}
    assert not QUEUES.by_document
    commits = site.log.commands("commitTransaction")
    assert {commit["writeConcern"]["w"] for commit in commits} == {"majority"}


@on_replica_set
@pytest.mark.parametrize("ending", ["catch_up", "roll_back"])
async def test_turn_ends_with_the_lock_but_the_call_with_the_majority(site, ending):
    calls = await queue_for_numbers(site, site.servers.lag)
    await asyncio.to_thread(eventually, lambda: site.values() == {LAGGING: 4})
    assert not any(call.done() for call in calls)
    await asyncio.to_thread(getattr(site.servers, ending))
    await check_numbers(site, calls)


@async_only
@through_mongos
@pytest.mark.parametrize("ending", ["catch_up", "roll_back"])
async def test_call_that_follows_a_commit_across_shards_waits_for_its_outcome(site, ending):
    def has_followed():
        commands = site.log.commands("findAndModify")
        return len({command["comment"] for command in commands}) > 1

    calls = await queue_for_numbers(site, site.servers.lag)
    await asyncio.to_thread(eventually, lambda: site.log.sends("commitTransaction"))
    await asyncio.to_thread(eventually, has_followed)
    assert not any(call.done() for call in calls)
    await asyncio.to_thread(getattr(site.servers, ending))
    await check_numbers(site, calls)


@sync_only
@through_mongos
@pytest.mark.parametrize("fault", ["close", "cut", "delay"])
async def test_calls_that_follow_lost_or_late_commits_take_effect_once(site, fault):
    def arm():
        site.proxy.arm(mode=fault, times=4, command="commitTransaction", delay=0.1)

    await check_numbers(site, await queue_for_numbers(site, arm))
    assert site.proxy.hits == 4
