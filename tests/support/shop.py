"""A sample service for tests: a topic, the apps that consume it, and their database."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, OffsetSpec

import saferetry
from saferetry import App, Settings
from saferetry._client.driver.backend import event_loop_of
from tests.support import PATIENCE, eventually, random_name
from tests.support.broker import Broker
from tests.support.kafka_distribution import HAS_CONSUMER_PROTOCOL

if TYPE_CHECKING:
    from tests.conftest import RawClient

# With these settings, a consumer joins its group within a second.
FAST_JOIN_SETTINGS = {
    "session.timeout.ms": 2_000,
    "heartbeat.interval.ms": 500,
    "log_level": 0,
}
GROUP_PROTOCOLS = ("classic", "consumer") if HAS_CONSUMER_PROTOCOL else ("classic",)


def consumer_settings(kafka: Broker, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of a consumer that joins quickly under either group protocol."""
    # Under the consumer protocol the broker sets the timeouts, and librdkafka refuses ours.
    is_classic = options.get("group.protocol", "classic") == "classic"
    defaults = FAST_JOIN_SETTINGS if is_classic else {"log_level": 0}
    return {"bootstrap.servers": kafka.address, **defaults, **options}


class Shop:
    """A topic, and the database that its handlers write to.

    Attributes:
        name: The name of the topic, the app and the consumer group.
        dead: The name of the dead-letter topic.
        db: The database, accessed through a plain PyMongo client.
        produced: The number of messages produced to each partition.
    """

    def __init__(self, kafka: Broker, uri: str, admin: RawClient, database: str) -> None:
        self.kafka = kafka
        self._uri = uri
        self.db = admin[database]
        self.name = random_name("shop")
        self.dead = f"{self.name}.dead"
        self.produced: Counter[int] = Counter()
        self._clients: list[Any] = []

    def produce(self, values: Iterable[object], partition: int = 0) -> None:
        """Produce one message for each value, converted to text."""
        sent = [str(value).encode() for value in values]
        self.kafka.produce_many(self.name, sent, partition=partition)
        self.produced[partition] += len(sent)

    def configure(self, kind: str, settings: Mapping[str, str]) -> None:
        """Change the configuration of the shop's "topic" or "group"."""
        entries = [
            ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET)
            for name, value in settings.items()
        ]
        resource = ConfigResource(kind, self.name, incremental_configs=entries)
        self.kafka.admin.incremental_alter_configs([resource])[resource].result(PATIENCE)

    def set_group_timeouts(self, session_timeout_ms: int = 45_000) -> None:
        """Let the members of the consumer protocol hand over partitions on a busy machine.

        librdkafka loses an assignment that takes longer than the heartbeat interval, so this
        restores Kafka's default of five seconds.
        """
        timeouts = {
            "consumer.session.timeout.ms": str(session_timeout_ms),
            "consumer.heartbeat.interval.ms": "5000",
        }
        self.configure("group", timeouts)

    def app(
        self, uri: str | None = None, *, client: Any = saferetry.MongoClient, **settings: Any
    ) -> App:
        """Create the app with a new client, as a separate process would."""
        self._clients.append(
            client(
                uri or self._uri,
                appName=self.name,
                saferetry=Settings(**settings),
                socketTimeoutMS=5_000,
            )
        )
        return App(self.name, self._clients[-1], database=self.db.name)

    def add_insert_handler(self, app: App, **options: Any) -> Any:
        """Register a handler that inserts each message's value into `effects`."""

        @app.topic(self.name, **options)
        def add(message) -> None:
            app.client[self.db.name].effects.insert_one({"value": message.value().decode()})

        return add

    def run(self, app: App, **options: Any) -> None:
        """Run an app in this thread until it stops."""
        own = {name: options.pop(name) for name in ("workers", "shutdown_timeout") & options.keys()}
        app.run(consumer_settings(self.kafka, options), **own)

    @contextmanager
    def running(self, app: App, **options: Any) -> Iterator[Future[None]]:
        """Run an app in the background; on exit, stop it and raise its error, if any."""
        with ThreadPoolExecutor(1) as pool:
            run = pool.submit(self.run, app, **options)
            try:
                yield run
            finally:
                # A stop between two runs has no effect, so a second run must have begun.
                while app.stopping and not run.done():
                    wait([run], timeout=0.01)
                app.stop()
        run.result()

    def consume(self, app: App, timeout: float = 90.0, **options: Any) -> None:
        """Run an app until all produced messages have been processed."""
        with self.running(app, **options) as run:
            eventually(lambda: run.done() or self.stored_offsets == self.produced, timeout)

    @property
    def stored_offsets(self) -> Mapping[int, int]:
        """The stored offset of each partition that has advanced beyond 0."""
        return {
            document["_id"]["partition"]: document["next"]
            for document in self.db.saferetry_progress.find({"next": {"$gt": 0}})
        }

    @property
    def effects(self) -> list[str]:
        """The values that handlers have inserted, in insertion order."""
        return [effect["value"] for effect in self.db.effects.find().sort("$natural", 1)]

    def dead_letters(self, count: int, timeout: float = PATIENCE) -> list[Any]:
        """Return the first `count` dead letters, or fewer if the timeout expires."""
        return self.read(self.dead, count, timeout)

    def all_dead_letters(self) -> list[Any]:
        """Return the dead letters that the broker has acknowledged so far."""
        partition = TopicPartition(self.dead, 0)
        answers = self.kafka.admin.list_offsets({partition: OffsetSpec.latest()})
        return self.dead_letters(answers[partition].result(PATIENCE).offset)

    def read(self, topic: str, count: int, timeout: float = PATIENCE) -> list[Any]:
        """Return the first `count` messages of a topic, or fewer if the timeout expires."""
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
        """Close all clients, except an async one whose event loop belongs to the test."""
        for client in self._clients:
            if isinstance(client, saferetry.MongoClient):
                client.close()
            elif isinstance(client, saferetry.AsyncMongoClient):
                loop = event_loop_of(client)
                if loop is not None and loop.is_running():
                    asyncio.run_coroutine_threadsafe(client.close(), loop).result(PATIENCE)
