"""A worker waits for a shard that is down for longer than its poll interval."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import saferetry
from tests.support import eventually
from tests.support.broker import Broker
from tests.support.driving import done
from tests.support.shop import FAST_JOIN_SETTINGS

pytestmark = [pytest.mark.kafka, pytest.mark.real_time]

TEN_MINUTES = 600_000  # milliseconds
POLL_INTERVAL = {"max.poll.interval.ms": 3_000}
# The stock is on shard "b", and the offsets are on "a". Each case has the shard that goes down, the
# client's timeout and the handler's budget. Once that has run out, the offset is looked up.
OUTAGES = {
    "statement-socketTimeoutMS": ("b", {"socketTimeoutMS": TEN_MINUTES}, TEN_MINUTES),
    "statement-timeoutMS": ("b", {"timeoutMS": TEN_MINUTES}, TEN_MINUTES),
    "commit-timeoutMS": ("a", {"timeoutMS": TEN_MINUTES}, TEN_MINUTES),
    "lookup-socketTimeoutMS": ("a", {"socketTimeoutMS": 1_000}, 500),
}


@pytest.fixture(scope="module")
def broker():
    with Broker(dedicated=True) as broker:
        yield broker


@pytest.mark.parametrize("outage", OUTAGES)
async def test_a_shard_that_is_down_makes_the_worker_unready_and_no_more(
    api, cluster, broker, shard, login, database_name, outage
):
    name, timeout, budget = OUTAGES[outage]
    shard("stock")
    stock = cluster.admin[database_name].stock
    stock.insert_one({"k": 200, "sold": 0})
    settings = saferetry.Settings(retry_ms=TEN_MINUTES, handler_retry_ms=budget)
    options = {"socketTimeoutMS": None, **timeout, **login}
    client = api.client(cluster.uri(router=0), saferetry=settings, **options)
    app = saferetry.App(database_name, client, database=database_name)
    victim = cluster.shards[name]
    is_down = threading.Event()

    async def sell(message):
        if message.offset() == 1 and not is_down.is_set():
            victim.kill()
            is_down.set()
        await done(client[database_name].stock.update_one({"k": 200}, {"$inc": {"sold": 1}}))

    app.topic(database_name)(api.function(sell))
    broker.create_topic(database_name)
    broker.produce_many(database_name, [b"order"] * 3, partition=0)
    kafka = {"bootstrap.servers": broker.address, **FAST_JOIN_SETTINGS, **POLL_INTERVAL}
    problem = f"{database_name}/0 is waiting for MongoDB at offset 1"

    def outlast_the_outage(run):
        try:
            eventually(lambda: run.done() or problem in app.status().problems)
            status = app.status()
        finally:
            if is_down.is_set():
                victim.restart()
        eventually(lambda: run.done() or [each.offset for each in app.partitions()] == [3])
        eventually(lambda: run.done() or app.status())
        return status

    await done(client.admin.command("ping"))  # ties an async client to this event loop
    with ThreadPoolExecutor(1) as pool:
        run = pool.submit(app.run, kafka)
        try:
            status = await asyncio.to_thread(outlast_the_outage, run)
        finally:
            app.stop()
            await asyncio.wrap_future(run)
    assert (status.live, status.ready) == (True, False)
    assert stock.find_one({"k": 200})["sold"] == 3
