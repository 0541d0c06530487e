"""Consumer loops of three libraries stay in their group through a long MongoDB outage."""

from __future__ import annotations

import asyncio
import time
from importlib import import_module
from typing import Any

import aiokafka
import confluent_kafka
import pytest
from pymongo.errors import PyMongoError

import saferetry
from saferetry.kafka import PollBudget
from tests.support import fail_command
from tests.support.driving import done
from tests.support.shop import Shop

INTERVAL_MS = 8_000
RECORDS = 2
MESSAGES = 6
OPTIONS: dict[str, Any] = {
    "max_poll_interval_ms": INTERVAL_MS,
    "session_timeout_ms": INTERVAL_MS,
    "heartbeat_interval_ms": 500,
    "enable_auto_commit": False,
    "auto_offset_reset": "earliest",
}


class ConfluentLoop:
    """The calls of a consumer loop on a topic's first partition."""

    assignments = 0

    async def open(self, topic: str, options: dict[str, Any]) -> None:
        config = {name.replace("_", "."): value for name, value in options.items()}
        self.consumer = confluent_kafka.Consumer(config)
        self.consumer.subscribe([topic], on_assign=self._on_assign)

    def _on_assign(self, *_arguments: object) -> None:
        self.assignments += 1

    async def poll(self) -> list[Any]:
        return self.consumer.consume(RECORDS, 0.1)

    def rewind(self, message: Any) -> None:
        self.consumer.seek(confluent_kafka.TopicPartition(message.topic(), 0, message.offset()))

    async def commit_and_close(self) -> None:
        self.consumer.commit(asynchronous=False)
        self.consumer.close()


class PythonLoop:
    """The same for kafka-python and aiokafka, whose interfaces are nearly equal."""

    assignments = 0

    def __init__(self, library: str) -> None:
        self._library: Any = import_module(library)
        self._is_async = self._library is aiokafka

    async def open(self, topic: str, options: dict[str, Any]) -> None:
        loop = self

        class Listener(self._library.ConsumerRebalanceListener):  # type: ignore[name-defined,misc]  # varies
            def on_partitions_assigned(self, _assigned: object) -> None:
                loop.assignments += 1

            def on_partitions_revoked(self, _revoked: object) -> None:
                pass

        create = aiokafka.AIOKafkaConsumer if self._is_async else self._library.KafkaConsumer
        self.consumer = create(**options)
        self.consumer.subscribe([topic], listener=Listener())
        if self._is_async:
            await self.consumer.start()
        else:  # as in the manual, or a poll that times out can leave it without partitions
            self.consumer.partitions_for_topic(topic)

    async def poll(self) -> list[Any]:
        poll = self.consumer.getmany if self._is_async else self.consumer.poll
        batches = await done(poll(timeout_ms=1_000, max_records=RECORDS))
        return [message for batch in batches.values() for message in batch]

    def rewind(self, message: Any) -> None:
        self.consumer.seek(self._library.TopicPartition(message.topic, 0), message.offset)

    async def commit_and_close(self) -> None:
        await done(self.consumer.commit())
        await done(self.consumer.stop() if self._is_async else self.consumer.close())


@pytest.mark.apache_kafka
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("library", ["confluent_kafka", "kafka", "aiokafka"])
async def test_loop_keeps_its_membership_through_three_intervals(shop: Shop, library: str) -> None:
    is_async = library == "aiokafka"
    app = shop.app(client=saferetry.AsyncMongoClient if is_async else saferetry.MongoClient)

    def insert(message: Any) -> Any:
        value = message.value() if callable(message.value) else message.value
        return app.client[shop.db.name].effects.insert_one({"value": value.decode()})

    def on_message(message: Any) -> None:
        insert(message)

    async def on_message_async(message: Any) -> None:
        await insert(message)

    handle = app.once()(on_message_async if is_async else on_message)
    budget = PollBudget(INTERVAL_MS, RECORDS)
    loop = ConfluentLoop() if library == "confluent_kafka" else PythonLoop(library)

    async def poll_and_handle() -> int:
        messages = await loop.poll()
        budget.start(messages)
        for message in messages:
            try:
                await done(handle(message))
            except PyMongoError:
                loop.rewind(message)
                break
        budget.stop()
        await asyncio.sleep(0)
        return len(messages)

    shop.produce(range(MESSAGES))
    group = {"bootstrap_servers": shop.kafka.address, "group_id": shop.name}
    await loop.open(shop.name, OPTIONS | group)
    async with asyncio.timeout(120):
        while not await poll_and_handle():
            pass
        assignments = loop.assignments
        recovery = time.monotonic() + 3 * INTERVAL_MS / 1000
        with fail_command(
            shop.db.client, app_name=shop.name, commands=["find", "insert"], closeConnection=True
        ):
            while time.monotonic() < recovery:
                await poll_and_handle()
        while len(shop.effects) < MESSAGES and loop.assignments == assignments:
            await poll_and_handle()
    await loop.commit_and_close()
    await done(app.client.close())
    assert loop.assignments == assignments
    assert shop.effects == [str(number) for number in range(MESSAGES)]


def test_poll_settings_do_not_limit_the_apps_own_consumer(shop: Shop) -> None:
    app = shop.app(max_poll_interval_ms=1, max_poll_records=500)
    shop.add_insert_handler(app, max_batch_size=3)
    shop.produce(range(3))
    shop.consume(app)
    assert shop.effects == ["0", "1", "2"]
