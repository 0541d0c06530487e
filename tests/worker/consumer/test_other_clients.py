"""`@app.once` deduplicates messages inside the consumer loops of other Kafka libraries."""

from __future__ import annotations

import asyncio
import json
import logging
from importlib import import_module
from itertools import islice

import pydantic
import pytest
from aiokafka import AIOKafkaConsumer, ConsumerRecord
from faststream import AckPolicy, Logger
from faststream.kafka import KafkaBroker, KafkaMessage, TestKafkaBroker
from faststream.kafka.annotations import KafkaBroker as InjectedBroker
from faststream.kafka.message import FAKE_CONSUMER

import saferetry
from saferetry._handlers.identity.messages import message_of
from saferetry.errors import ConfigurationError
from saferetry.testing import AsyncMockClient
from tests.support import PATIENCE
from tests.support.shop import Shop


class Order(pydantic.BaseModel):
    id: int


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_kafka_python(shop: Shop) -> None:
    app = shop.app()

    @app.once()
    def handle(message) -> None:
        app.client[shop.db.name].effects.insert_one({"value": message.value.decode()})

    shop.produce(range(5))
    # Imported here, where the mark above filters the warning that the import raises.
    kafka_python = import_module("kafka")
    for _ in range(2):  # the second consumer gets all messages again
        consumer = kafka_python.KafkaConsumer(
            shop.name,
            bootstrap_servers=shop.kafka.address,
            group_id=None,
            auto_offset_reset="earliest",
            consumer_timeout_ms=1000 * PATIENCE,
        )
        for message in islice(consumer, 5):
            handle(message)
        consumer.close()
    assert shop.effects == ["0", "1", "2", "3", "4"]
    # Idempotency records stay valid for a user who switches to another Kafka library.
    assert message_of(shop.read(shop.name, 5)[-1]) == message_of(message)


async def test_aiokafka(shop: Shop) -> None:
    app = shop.app(client=saferetry.AsyncMongoClient)

    @app.once()
    async def handle(message) -> None:
        await app.client[shop.db.name].effects.insert_one({"value": message.value.decode()})

    shop.produce(range(5))
    for _ in range(2):
        async with AIOKafkaConsumer(
            shop.name, bootstrap_servers=shop.kafka.address, auto_offset_reset="earliest"
        ) as consumer:
            for _ in range(5):
                await handle(await asyncio.wait_for(consumer.getone(), PATIENCE))
    assert shop.effects == ["0", "1", "2", "3", "4"]
    await app.client.close()


async def test_faststream(shop: Shop) -> None:
    app = shop.app(client=saferetry.AsyncMongoClient)

    @app.once()
    async def write(message) -> None:
        await app.client[shop.db.name].effects.insert_one({"value": message.body.decode()})

    shop.produce(range(5))
    for _ in range(2):
        broker = KafkaBroker(shop.kafka.address, logger=None)
        seen = asyncio.Queue[str]()

        @broker.subscriber(shop.name, auto_offset_reset="earliest")
        async def handle(_body: str, message: KafkaMessage) -> None:
            await write(message)
            seen.put_nowait("done")  # noqa: B023

        async with broker:
            await broker.start()
            for _ in range(5):
                await asyncio.wait_for(seen.get(), 10)
    assert shop.effects == ["0", "1", "2", "3", "4"]
    await app.client.close()


async def test_faststream_subscriber_changes_from_single_messages_to_batches(shop: Shop) -> None:
    app = shop.app(client=saferetry.AsyncMongoClient)
    effects = app.client[shop.db.name].effects
    seen = []

    async def consume(handler, count, **options):
        broker = KafkaBroker(shop.kafka.address, logger=logging.getLogger(shop.name))
        broker.subscriber(shop.name, auto_offset_reset="earliest", **options)(handler)
        async with broker, asyncio.timeout(60):
            await broker.start()
            while await effects.count_documents({}) < count:
                await asyncio.sleep(0.05)

    @app.once()
    async def handle(order: Order, msg: KafkaMessage, logger: Logger) -> None:
        await effects.insert_one({"value": str(order.id)})

    shop.produce(json.dumps({"id": number}) for number in range(3))
    await consume(handle, 3)

    @app.once()
    async def handle(orders: list[Order], message: KafkaMessage, logger: Logger) -> None:
        seen.extend(zip(orders, await message.decode(), message.body, strict=True))
        await effects.insert_many([{"value": str(order.id)} for order in orders])

    shop.produce(json.dumps({"id": number}) for number in range(3, 5))
    await consume(handle, 5, batch=True)
    assert shop.effects == ["0", "1", "2", "3", "4"]
    assert seen == [(Order(id=n), {"id": n}, b'{"id": %d}' % n) for n in (3, 4)]
    await app.client.close()


def test_faststream_subscriber_without_the_message_is_refused_at_import() -> None:
    async def handle(order: Order, logger: Logger, broker: InjectedBroker) -> None:
        pass

    with pytest.raises(ConfigurationError, match="`message: KafkaMessage`"):
        saferetry.App("billing").once()(handle)


@pytest.mark.parametrize("policy", [AckPolicy.NACK_ON_ERROR, AckPolicy.ACK])
@pytest.mark.parametrize(
    ("version", "partitions", "is_refused"),
    [
        ("0.7.7", [0, 1], True),
        ("0.7.7", [1, 1], False),
        ("0.7.8", [0, 1], False),
        ("0.10.0rc1", [0, 1], False),
    ],
)
async def test_subscriber_stops_at_a_batch_that_faststream_could_not_deliver_again(
    monkeypatch, policy, version, partitions, is_refused
) -> None:
    monkeypatch.setattr("faststream.__about__.__version__", version)
    broker = KafkaBroker(logger=logging.getLogger("subscriber"))
    subscriber = broker.subscriber("orders", group_id="billing", batch=True, ack_policy=policy)
    effects = []

    async def commit() -> None:
        effects.append("committed")

    @subscriber
    @saferetry.App("billing", AsyncMockClient()).once()
    async def handle(message: KafkaMessage) -> None:
        effects.append("handled")

    monkeypatch.setattr(FAKE_CONSUMER, "commit", commit)
    records = tuple(
        ConsumerRecord("orders", partition, offset, 1, 0, None, b"", None, 0, 0, ())
        for offset, partition in enumerate(partitions)
    )
    async with TestKafkaBroker(broker):
        if is_refused:
            with pytest.raises(ConfigurationError, match=r"Upgrade to FastStream 0\.7\.8"):
                await subscriber.process_message(records)
        await subscriber.consume(records)
        assert subscriber.running != is_refused
    assert effects == ([] if is_refused else ["handled", "committed"])
