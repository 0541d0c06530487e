"""What surrounds a handler on the mock: its arguments, its tasks, and the cost of its undo log."""

import asyncio
import cProfile
from contextlib import suppress
from contextvars import copy_context

import pytest

from saferetry import App
from saferetry.errors import TransactionUsageError
from saferetry.testing import MockClient, deliver_twice
from tests.support.driving import done


@pytest.fixture(params=["in_memory", pytest.param("on_server", marks=pytest.mark.server)])
def shop(api, request):
    return request.getfixturevalue(request.param)


async def test_client_database_and_collection_can_be_arguments(shop):
    @shop.once()
    async def place(key, client, db, orders):
        for collection in (client[db.name].orders, db.orders, orders):
            await done(collection.insert_one({}))

    await done(deliver_twice(place, "order-1", shop.client, shop.db, shop.db.orders))
    assert await done(shop.db.orders.count_documents({})) == 3


async def outlive_handler(shop, *, fails):
    """Return a function that runs work as a task or thread that an ended handler has started."""
    contexts = []

    @shop.once()
    async def place(key):
        await done(shop.db.orders.insert_one({}))
        contexts.append(copy_context())
        if fails:
            raise LookupError

    def run_late(work):
        context = contexts[-1]
        return (
            asyncio.create_task(work(), context=context) if shop.api.is_async else context.run(work)
        )

    with suppress(LookupError):
        await done(place("order-1"))
    return run_late


async def test_task_that_outlives_a_rollback_may_only_read(shop):
    run_late = await outlive_handler(shop, fails=True)
    with pytest.raises(TransactionUsageError, match="has ended or failed"):
        await done(run_late(lambda: shop.db.orders.insert_one({})))
    assert await done(run_late(lambda: shop.db.orders.count_documents({}))) == 0


async def test_task_that_outlives_a_commit_runs_outside_the_transaction(shop):
    run_late = await outlive_handler(shop, fails=False)
    await done(run_late(lambda: shop.db.orders.insert_one({})))
    await done(run_late(lambda: shop.db.command("ping")))
    assert await done(shop.db.orders.count_documents({})) == 2


async def test_rollback_restores_documents_that_share_a_value(in_memory):
    items = in_memory.db.items
    await done(items.insert_many([{"_id": 1}, {"_id": 2}]))
    await done(items.update_many({}, {"$set": {"stock": {"north": 5}}}))  # one dict, in mongomock

    @in_memory.once()
    async def sell(key):
        await done(items.update_one({"_id": 1}, {"$inc": {"stock.north": -1}}))
        raise LookupError

    with pytest.raises(LookupError):
        await done(sell("order-1"))
    assert await done(items.distinct("stock.north")) == [5]


def function_calls_for(inserts):
    client = MockClient()
    profile = cProfile.Profile()

    @App("catalogue", client).once(key="key")
    def load(key):
        with profile:
            for number in range(inserts):
                client.shop.items.insert_one({"_id": number, "tags": ["new"]})

    load("import-1")
    return sum(entry.callcount for entry in profile.getstats())


def test_ten_times_the_inserts_take_ten_times_the_work():
    assert function_calls_for(300) < 11 * function_calls_for(30)
