"""A sample service that publishes, for the tests of the relay."""

from __future__ import annotations

import datetime as dt
import uuid
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from confluent_kafka import Producer

from tests.support import eventually
from tests.support.shop import Shop
from tests.support.topic_reader import read_to_end

QUICK_STOP = {"shutdown_timeout": 6}

TIMEOUT = 90.0  # seconds


@contextmanager
def open_transaction(kafka, topic, places=None):
    """Keep readers of partition 0, or of these topics and partitions, waiting.

    They wait for another producer, which aborts at the end of the block.
    """
    settings = {"transactional.id": topic, "transaction.timeout.ms": 300_000, "log_level": 0}
    with Producer({"bootstrap.servers": kafka.address, **settings}) as producer:
        producer.init_transactions(TIMEOUT)
        producer.begin_transaction()
        for name, partition in places or [(topic, 0)]:
            producer.produce(name, "foreign", "foreign", partition=partition)
        assert producer.flush(TIMEOUT) == 0
        try:
            yield
        finally:
            producer.abort_transaction(TIMEOUT)


class Publisher:
    """Publishes to a shop's topics, and runs relays as other processes would."""

    def __init__(self, shop: Shop) -> None:
        self.shop = shop
        self.outbox = shop.db.saferetry_outbox
        self.leases = shop.db.saferetry_relay
        app = shop.app()

        @app.once(key="call", same=[])
        def publish(call, topic, values, options) -> None:
            for value in values:
                app.publish(topic, value, **options)

        self._publish = publish

    def publish(self, values: Iterable[Any], topic: str | None = None, **options: Any) -> None:
        """Commit one message for each value, in one transaction."""
        self._publish(uuid.uuid4().hex, topic or self.shop.name, list(values), options)

    @contextmanager
    def relay(self, app: Any = None, **settings: Any) -> Iterator[Any]:
        """Run a relay in the background, and provide its app."""
        app = app or self.shop.app()
        with self.shop.running(app, **settings) as run:
            eventually(lambda: run.done() or app.status().ready, TIMEOUT)
            yield app

    def wait_until_sent(self, topic: str | None = None) -> None:
        """Wait until the outbox has no message for a topic."""
        eventually(lambda: not self.outbox.find_one({"topic": topic or self.shop.name}), TIMEOUT)

    def count_held(self) -> int:
        """Return how many messages the relay keeps until readers can see them."""
        return self.outbox.count_documents({"held": {"$exists": True}})

    def wait_until_held(self, count: int) -> None:
        """Wait until the outbox has this many messages, and the relay has held them all."""
        eventually(lambda: self.count_held() == self.outbox.count_documents({}) == count, TIMEOUT)

    def wait_until_blocked(self, topic: str, error: str) -> Any:
        """Wait until a message holds up a topic with this error, and return its document."""
        return eventually(lambda: self.outbox.find_one({"topic": topic, "error": error}), TIMEOUT)

    def expire_lease(self) -> None:
        """Save a successor the wait for the lease."""
        self.leases.update_one({}, {"$set": {"until": dt.datetime.fromtimestamp(0, dt.UTC)}})

    def received(self, topic: str | None = None) -> list[str]:
        """Return the values that a `read_committed` consumer sees."""
        messages = read_to_end(self.shop.kafka, topic or self.shop.name)
        return [message.value().decode() for message in messages]
