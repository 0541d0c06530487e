"""The consumer loops of `benchmarks.batch_loop`, one for each Kafka library.

Each polls payments, credits them with one bulk write and commits its offsets.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections.abc import Callable, Iterable
from datetime import UTC, datetime, timedelta
from typing import Any, Protocol

import aiokafka
import confluent_kafka
import kafka
import pymongo
from pymongo import UpdateOne
from pymongo.client_session import ClientSession
from pymongo.database import Database
from pymongo.read_concern import ReadConcern

import saferetry

TOPIC = "payments"
PARTITIONS = 4
INBOX = "inbox"

CONFLUENT_KAFKA = "confluent-kafka"

PLAIN = "plain PyMongo"
IMPORT_ONLY = "saferetry.MongoClient"
BY_HAND = "the same inbox by hand"
ONCE = "@app.once()"

_TIMEOUT = 60  # seconds


class Loop(Protocol):
    """A running consumer. Its group and its database have the same name."""

    def run(self, messages: int, poll_size: int) -> None:
        """Process exactly this many messages."""

    def close(self) -> None:
        """Stop the consumer."""


def updates_for(values: Iterable[bytes]) -> list[UpdateOne]:
    """Return the writes that credit these payments."""
    payments = [json.loads(value) for value in values]
    return [
        UpdateOne({"_id": each["account"]}, {"$inc": {"cents": each["cents"]}}) for each in payments
    ]


def _database(uri: str, name: str, protection: str, *, is_async: bool = False) -> Any:
    package = saferetry if protection in (IMPORT_ONLY, ONCE) else pymongo
    client_class = package.AsyncMongoClient if is_async else package.MongoClient
    return client_class(uri, w="majority", socketTimeoutMS=10_000)[name]


def _protected(credit: Callable[..., Any], database: Any, protection: str) -> Callable[..., Any]:
    if protection != ONCE:
        return credit
    return saferetry.App(database.name, database.client, database=database.name).once()(credit)


def _settings(broker: str, name: str) -> dict[str, Any]:
    return {
        "bootstrap_servers": broker,
        "group_id": name,
        "auto_offset_reset": "earliest",
        "enable_auto_commit": False,
    }


def inbox_by_hand(database: Database) -> Callable[[list[confluent_kafka.Message]], None]:
    """Return a function with the four commands of `@app.once()`, and with records like its own.

    It is the floor: it cannot replay a statement, rerun with the same arguments or notice that a
    position holds another message.
    """
    inbox = database.get_collection(INBOX, read_concern=ReadConcern("majority"))
    inbox.create_index("expires", expireAfterSeconds=0)

    def id_of(message: confluent_kafka.Message) -> dict[str, str]:
        key = f"{message.topic()}/{message.partition()}/{message.offset()}"
        return {"app": database.name, "handler": "credit", "key": key}

    def credit(messages: list[confluent_kafka.Message]) -> None:
        ids = [id_of(message) for message in messages]
        done = {record["_id"]["key"] for record in inbox.find({"_id": {"$in": ids}})}
        new = [pair for pair in zip(ids, messages, strict=True) if pair[0]["key"] not in done]

        def callback(session: ClientSession) -> None:
            updates = updates_for(message.value() for _, message in new)
            database.accounts.bulk_write(updates, session=session)
            now = datetime.now(UTC)
            dates = {"created": now, "expires": now + timedelta(days=14)}
            records = [
                {
                    "_id": record_id,
                    "message": hashlib.sha256(message.value()).digest(),
                    "timestamp": message.timestamp()[1],
                    **dates,
                }
                for record_id, message in new
            ]
            inbox.insert_many(records, session=session)

        if new:
            with database.client.start_session(causal_consistency=False) as session:
                session.with_transaction(callback, ReadConcern("local"))

    return credit


class ConfluentKafkaLoop:
    """Gets a list of messages from confluent-kafka."""

    def __init__(self, broker: str, uri: str, name: str, protection: str) -> None:
        database = _database(uri, name, protection)

        def credit(messages: list[confluent_kafka.Message]) -> None:
            database.accounts.bulk_write(updates_for(message.value() for message in messages))

        if protection == BY_HAND:
            self._credit = inbox_by_hand(database)
        else:
            self._credit = _protected(credit, database, protection)
        settings = {key.replace("_", "."): value for key, value in _settings(broker, name).items()}
        self._consumer = confluent_kafka.Consumer(settings)
        self._consumer.subscribe([TOPIC])

    def run(self, messages: int, poll_size: int) -> None:
        while messages:
            if polled := self._consumer.consume(min(messages, poll_size), _TIMEOUT):
                self._credit(polled)
                self._consumer.commit(asynchronous=False)
                messages -= len(polled)

    def close(self) -> None:
        self._consumer.close()


class KafkaPythonLoop:
    """Gets the records of each partition from kafka-python."""

    def __init__(self, broker: str, uri: str, name: str, protection: str) -> None:
        database = _database(uri, name, protection)

        def credit(polled: dict[Any, list[Any]]) -> None:
            values = (record.value for records in polled.values() for record in records)
            database.accounts.bulk_write(updates_for(values))

        self._credit = _protected(credit, database, protection)
        self._consumer = kafka.KafkaConsumer(TOPIC, **_settings(broker, name))

    def run(self, messages: int, poll_size: int) -> None:
        while messages:
            if polled := self._consumer.poll(1000 * _TIMEOUT, min(messages, poll_size)):
                self._credit(polled)
                self._consumer.commit()
                messages -= sum(map(len, polled.values()))

    def close(self) -> None:
        self._consumer.close()


class AiokafkaLoop:
    """Gets the records of each partition from aiokafka, and writes with an async client."""

    def __init__(self, broker: str, uri: str, name: str, protection: str) -> None:
        database = _database(uri, name, protection, is_async=True)

        async def credit(polled: dict[Any, list[Any]]) -> None:
            values = (record.value for records in polled.values() for record in records)
            await database.accounts.bulk_write(updates_for(values))

        async def start() -> aiokafka.AIOKafkaConsumer:
            consumer = aiokafka.AIOKafkaConsumer(**_settings(broker, name))
            await consumer.start()
            # A member of a group would be evicted, because the event loop stops between rounds.
            consumer.assign([aiokafka.TopicPartition(TOPIC, each) for each in range(PARTITIONS)])
            return consumer

        self._credit = _protected(credit, database, protection)
        self._runner = asyncio.Runner()
        self._consumer = self._runner.run(start())

    def run(self, messages: int, poll_size: int) -> None:
        self._runner.run(self._run(messages, poll_size))

    async def _run(self, messages: int, poll_size: int) -> None:
        while messages:
            size = min(messages, poll_size)
            if polled := await self._consumer.getmany(timeout_ms=1000 * _TIMEOUT, max_records=size):
                await self._credit(polled)
                await self._consumer.commit()
                messages -= sum(map(len, polled.values()))

    def close(self) -> None:
        self._runner.run(self._consumer.stop())


LOOPS: dict[str, Callable[[str, str, str, str], Loop]] = {
    CONFLUENT_KAFKA: ConfluentKafkaLoop,
    "aiokafka": AiokafkaLoop,
    "kafka-python": KafkaPythonLoop,
}
