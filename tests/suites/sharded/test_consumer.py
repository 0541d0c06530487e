"""The Kafka consumer on a sharded cluster."""

import threading

import pytest

from saferetry.testing import feed_async
from tests.support import eventually
from tests.support.broker import Broker
from tests.support.driving import done
from tests.support.handlers import HandlerError
from tests.support.service import sync_only, whole_batches
from tests.support.shop import FAST_JOIN_SETTINGS

__all__ = ["whole_batches"]


@sync_only
@pytest.mark.kafka
async def test_messages_may_write_to_a_new_collection_and_another_shard(service, shard):
    shard("stock")
    service.plain_db.stock.insert_one({"k": 200, "sold": 0})

    @service.app.topic("orders", dead_letters="orders.dead")
    def on_order(message):
        service.db.orders.insert_one({"order": message.offset()})
        service.db.stock.update_one({"k": 200}, {"$inc": {"sold": 1}})

    with Broker(dedicated=True) as broker:
        broker.create_topic("orders", 1)
        broker.create_topic("orders.dead", 1)
        broker.produce_many("orders", [b"order"] * 4, partition=0)
        kafka = {"bootstrap.servers": broker.address, **FAST_JOIN_SETTINGS}
        consumer = threading.Thread(target=service.app.run, args=(kafka,))
        consumer.start()
        try:
            eventually(lambda: service.plain_db.saferetry_progress.find_one({"next": 4}), 60)
        finally:
            service.app.stop()
            consumer.join()
    assert service.stored("order", "orders") == [0, 1, 2, 3]
    assert service.stored("sold", "stock") == [4]


@pytest.mark.usefixtures("whole_batches")
async def test_failing_message_is_undone_alone_on_both_shards(service, shard):
    shard("stock")
    service.plain_db.stock.insert_many({"k": k, "sold": 0} for k in (0, 200))
    runs = []

    @service.app.topic("orders", max_batch_size=10, dead_letters="orders.dead")
    @service.api.function
    async def on_order(message):
        runs.append(message.offset())
        for k in (0, 200):
            await done(service.db.stock.update_one({"k": k}, {"$inc": {"sold": 1}}))
        if runs == [0, 1, 2]:
            service.proxy.arm(command="commitTransaction", times=2)
        if message.value() == b"bad":
            raise HandlerError

    (letter,) = await feed_async(service.app, "orders", b"a", b"b", b"bad", b"c")
    assert (letter.message.offset(), runs) == (2, [0, 1, 2, 2, 3])
    assert service.stored("sold", "stock") == [3, 3]
