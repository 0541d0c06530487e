"""Kafka's other clients for Python keep their own loop: `@app.once` below it does each message once."""

from __future__ import annotations

import asyncio
from importlib import import_module  # kafka-python warns at its import, where no mark is heard yet
from typing import Any

import pytest
from aiokafka import AIOKafkaConsumer
from faststream.kafka import KafkaBroker, KafkaMessage

import saferetry
from saferetry.handlers import message_of
from tests.kafka.shop import Shop


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_kafka_python(shop: Shop) -> None:
    app = shop.app()

    @app.once()
    def handle(message: Any) -> None:
        app.client[shop.db.name].effects.insert_one({"value": message.value.decode()})

    shop.produce(range(5))
    for _ in range(2):  # the second consumer gets all messages again
        consumer = import_module("kafka").KafkaConsumer(
            shop.name,
            bootstrap_servers=shop.kafka.address,
            group_id=None,
            auto_offset_reset="earliest",
            consumer_timeout_ms=2_000,
        )
        for message in consumer:
            handle(message)
        consumer.close()
    assert shop.effects == ["0", "1", "2", "3", "4"]
    assert message_of(shop.read(shop.name, 5)[-1]) == message_of(
        message
    )  # whoever changes the library keeps the entries


async def test_aiokafka(shop: Shop) -> None:
    app = shop.app(client=saferetry.AsyncMongoClient)

    @app.once()
    async def handle(message: Any) -> None:
        await app.client[shop.db.name].effects.insert_one({"value": message.value.decode()})

    shop.produce(range(5))
    for _ in range(2):
        async with AIOKafkaConsumer(
            shop.name, bootstrap_servers=shop.kafka.address, auto_offset_reset="earliest"
        ) as consumer:
            for _ in range(5):
                await handle(await asyncio.wait_for(consumer.getone(), 10))
    assert shop.effects == ["0", "1", "2", "3", "4"]
    await app.client.close()


async def test_faststream(shop: Shop) -> None:
    app = shop.app(client=saferetry.AsyncMongoClient)

    @app.once()
    async def write(message: Any) -> None:
        await app.client[shop.db.name].effects.insert_one({"value": message.body.decode()})

    shop.produce(range(5))
    for _ in range(2):
        broker, seen = KafkaBroker(shop.kafka.address, logger=None), asyncio.Queue[str]()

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
