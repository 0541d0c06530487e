"""A topic of a test's own, the apps that consume it, and the effects that they leave."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition

import saferetry
from saferetry import App, Settings
from tests.conftest import RawClient
from tests.support import eventually, random_name
from tests.support.broker import Broker

QUICK = {
    "session.timeout.ms": 2_000,
    "heartbeat.interval.ms": 500,
    "log_level": 0,
}  # joins in a second


class Shop:
    """A topic, and the database in which its messages have their effects.

    Attributes:
        name: the topic's, the app's and the consumer group's.
        dead: the topic for failed messages.
        db: the database, by a plain client.
        produced: how many messages each partition got.
    """

    def __init__(self, kafka: Broker, uri: str, admin: RawClient, database: str) -> None:
        self.kafka, self._uri, self.db = kafka, uri, admin[database]
        self.name = random_name("shop")
        self.dead = f"{self.name}.dead"
        self.produced: Counter[int] = Counter()
        self._clients: list[Any] = []

    def produce(self, values: Iterable[object], partition: int = 0) -> None:
        """Add messages with these values as text."""
        sent = [str(value).encode() for value in values]
        self.kafka.produce_many(self.name, sent, partition=partition)
        self.produced[partition] += len(sent)

    def app(
        self, uri: str | None = None, *, client: Any = saferetry.MongoClient, **settings: Any
    ) -> App:
        """Return the app as another process would have it, with a client of its own."""
        self._clients.append(
            client(
                uri or self._uri,
                appName=self.name,
                saferetry=Settings(**settings),
                socketTimeoutMS=5_000,
            )
        )
        return App(self.name, self._clients[-1], database=self.db.name)

    def adding(self, app: App, **options: Any) -> Any:
        """Give an app a handler that adds each message to `effects`."""

        @app.topic(self.name, **options)
        def add(message: Any) -> None:
            app.client[self.db.name].effects.insert_one({"value": message.value().decode()})

        return add

    def run(self, app: App, **options: Any) -> None:
        """Run an app until it ends by itself."""
        workers = options.pop("workers", 1)
        app.run({"bootstrap.servers": self.kafka.address, **QUICK, **options}, workers=workers)

    @contextmanager
    def running(self, app: App, **options: Any) -> Iterator[Future[None]]:
        """Run an app until the context ends; an error of its is raised there."""
        with ThreadPoolExecutor(1) as pool:
            run = pool.submit(self.run, app, **options)
            try:
                yield run
            finally:
                app.stop()
        run.result()

    def consume(self, app: App, timeout: float = 30.0, **options: Any) -> None:
        """Run an app until all messages are done."""
        with self.running(app, **options) as run:
            eventually(lambda: run.done() or self.progress == self.produced, timeout)

    @property
    def progress(self) -> Mapping[int, int]:
        """How far each partition is."""
        return {
            each["_id"]["partition"]: each["next"]
            for each in self.db.saferetry_progress.find({"next": {"$gt": 0}})
        }

    @property
    def effects(self) -> list[str]:
        """The values of the messages that were done, in the order of their effects."""
        return [each["value"] for each in self.db.effects.find().sort("$natural", 1)]

    def dead_letters(self, count: int, timeout: float = 10.0) -> list[Any]:
        """Return the first messages in the topic for failed ones; fewer if there are no more in time."""
        return self.read(self.dead, count, timeout)

    def read(self, topic: str, count: int, timeout: float = 10.0) -> list[Any]:
        """Return the first messages of a topic; fewer if there are no more in time."""
        consumer = Consumer(
            {"bootstrap.servers": self.kafka.address, "group.id": "reader", "log_level": 0}
        )
        consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])
        found: list[Any] = []
        deadline = time.monotonic() + timeout
        while len(found) < count and time.monotonic() < deadline:
            found += consumer.consume(count - len(found), 0.1)
        consumer.close()
        return found

    def close(self) -> None:
        """Close all clients."""
        for client in self._clients:
            if isinstance(client, saferetry.MongoClient):
                client.close()
