"""The Kafka consumer on a sharded cluster."""

import threading

import pytest

from tests.support import eventually
from tests.support.broker import Broker
from tests.support.service import sync_only
from tests.support.shop import FAST_JOIN_SETTINGS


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
