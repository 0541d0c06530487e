"""Lets messages fail, and opens the queue of their dead letters."""

from typing import Any

from confluent_kafka import Producer

from saferetry import App
from saferetry._worker.consumer.admin.redrive import DeadLetterQueue
from saferetry._worker.registry import registry_of
from tests.support import eventually
from tests.support.shop import Shop


def produce(shop, value, compression="none", **fields):
    producer = Producer(
        {
            "bootstrap.servers": shop.kafka.address,
            "message.max.bytes": 10_000_000,
            "compression.type": compression,
        }
    )
    producer.produce(shop.name, value, **fields)
    assert producer.flush(60) == 0
    shop.produced[0] += 1


def fail_all(shop, **settings):
    """Let all produced messages fail, and wait until their letters are confirmed."""
    app = shop.app()
    add_failing_handler(shop, app, set(range(shop.produced[0])))
    settled = {"next": shop.produced[0], "dead": None}
    with shop.running(app, **settings) as run:
        eventually(lambda: run.done() or shop.db.saferetry_progress.find_one(settled), 60)


def use_dead_letter_topic(shop, config):
    shop.dead += ".configured"
    shop.kafka.create_topic(shop.dead, config=config)


def add_failing_handler(shop: Shop, app: App, poison: set[int], **options: Any) -> list[int]:
    """Register a handler that inserts each message and then raises at the `poison` offsets.

    Returns:
        A list that collects the offsets the handler is called with.
    """
    seen: list[int] = []

    @app.topic(shop.name, dead_letters=shop.dead, **options)
    def add_or_fail(message) -> None:
        seen.append(message.offset())
        app.client[shop.db.name].effects.insert_one({"value": message.value().decode()})
        if message.offset() in poison:
            raise ValueError("poison")

    return seen


def write_letter_of_0_2(shop, offset, *, value=None, error="ValueError", app=None):
    """Leave behind what 0.2 does for a failed message."""
    headers = {
        "saferetry-origin": f"{shop.name}/0/{offset}",
        "saferetry-app": app or shop.name,
        "saferetry-error": error,
    }
    shop.kafka.produce(shop.dead, value or str(offset).encode(), headers=headers)
    partition = {"app": shop.name, "topic": shop.name, "id": "", "partition": 0}
    shop.db.saferetry_progress.update_one(
        {"_id": partition}, {"$max": {"next": offset + 1}}, upsert=True
    )


def open_queue(shop, app, source=None):
    kafka = {"bootstrap.servers": shop.kafka.address, "fetch.wait.max.ms": 10}
    registry = registry_of(app)
    return DeadLetterQueue(app.name, registry.records, registry.topics, kafka, source or shop.dead)
