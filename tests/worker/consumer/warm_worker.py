"""Programs that meet odd messages in a process of their own, which a crash may end.

`python -m tests.worker.consumer.warm_worker PROGRAM URI DATABASE KAFKA TOPIC COUNT` deals with the
first COUNT messages of a topic. Each is stored in `effects` as its handler saw it, or else fails.
It needs only saferetry and confluent-kafka, so that it runs on any Python.
"""

from __future__ import annotations

import json
import sys
import threading
import time
from contextlib import closing
from dataclasses import dataclass

from confluent_kafka import OFFSET_BEGINNING, Consumer, Message, TopicPartition

from saferetry import App, MongoClient
from saferetry._worker.consumer.admin.redrive import DeadLetterQueue, LetterFilter
from saferetry._worker.registry import registry_of

WARM_UP = 300  # ordinary messages


def is_refused(offset: int) -> bool:
    """Return whether a handler fails for a message: after the warm-up, for every second one."""
    return offset > WARM_UP and offset % 2 == 1


@dataclass
class Envelope:
    message: Message


class Programs:
    """The ways in which a program gives messages to saferetry."""

    def __init__(self, uri: str, database: str, kafka: str, topic: str, count: str) -> None:
        self._app = App(topic, MongoClient(uri, socketTimeoutMS=60_000), database=database)
        self._db = self._app.client[database]
        self._kafka = {"bootstrap.servers": kafka, "log_level": 0, "fetch.wait.max.ms": 10}
        self._topic = topic
        self._dead = f"{topic}.dead"
        self._count = int(count)

    def topic(self) -> None:
        """Consume with `@app.topic`. A message that fails becomes a letter."""
        self._add_topic_handler(refuses=True)
        self._consume()

    def decoded(self) -> None:
        """The same with a handler that gets each message decoded, and stores its value."""

        @self._topic_decorator(value=json.loads, max_batch_size=50)
        def handle(message):
            self._store([message], refuses=False)

        self._consume()

    def redrive(self) -> None:
        """Redrive the letters with a handler that accepts them all."""
        self._add_topic_handler(refuses=False)
        registry = registry_of(self._app)
        queue = DeadLetterQueue(self._topic, registry.records, registry.topics, self._kafka, None)
        assert all(queue.redrive(queue.scan(LetterFilter())))

    def poll(self) -> None:
        """Give each poll to `@app.once`. A message that fails is stored in `failed`."""

        def on_failure(failure):
            (message,) = failure.arguments["messages"]
            self._db.failed.insert_one({"offset": message.offset()})

        @self._app.once(on_failure=on_failure)
        def handle(messages):
            self._store(messages, refuses=True)

        for messages in self._polls():
            handle(messages)

    def envelopes(self) -> None:
        """Give each poll to two handlers, in objects that are copied but not compared."""

        @self._app.once(key="first", same=())
        def audit(first, envelopes): ...

        @self._app.once(key="first", same=())
        def handle(first, envelopes):
            self._store([each.message for each in envelopes], refuses=False)

        for messages in self._polls():
            for handler in (audit, handle):
                handler(messages[0].offset(), list(map(Envelope, messages)))

    def _topic_decorator(self, **options):
        return self._app.topic(
            self._topic, dead_letters=self._dead, max_consecutive_failures=None, **options
        )

    def _add_topic_handler(self, *, refuses: bool) -> None:
        @self._topic_decorator(batch=True)
        def handle(messages):
            self._store(messages, refuses=refuses)

    def _consume(self) -> None:
        threading.Thread(target=self._stop_at_the_end, daemon=True).start()
        self._app.run({**self._kafka, "session.timeout.ms": 2_000, "heartbeat.interval.ms": 500})

    def _store(self, messages: list[Message], *, refuses: bool) -> None:
        if refuses and any(is_refused(each.offset()) for each in messages):
            raise ValueError("refused")
        self._db.effects.insert_many(
            {
                "offset": each.offset(),
                "key": each.key(),
                "value": each.value(),
                "headers": each.headers() or [],
                "timestamp": each.timestamp()[1],
            }
            for each in messages
        )

    def _stop_at_the_end(self) -> None:
        while not self._db.saferetry_progress.find_one({"next": self._count, "dead": None}):
            time.sleep(0.05)
        self._app.stop()

    def _polls(self):
        with closing(Consumer({**self._kafka, "group.id": "poller"})) as consumer:
            consumer.assign([TopicPartition(self._topic, 0, OFFSET_BEGINNING)])
            remaining = self._count
            while remaining:
                if messages := consumer.consume(min(remaining, 50), 0.1):
                    remaining -= len(messages)
                    yield messages


if __name__ == "__main__":
    getattr(Programs(*sys.argv[2:]), sys.argv[1])()
