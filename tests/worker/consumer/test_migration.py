"""A rolling deployment replaces the plain consumers of a group, while messages flow."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import Any

import pytest
from confluent_kafka import Consumer, Message

from saferetry.errors import ConfigurationError
from tests.suites.chaos.traffic import Traffic
from tests.support import eventually
from tests.support.shop import Shop, consumer_settings

pytestmark = pytest.mark.apache_kafka

TIMEOUT = 60  # seconds
PARTITIONS = 3
# No member may be expelled for a pause, because a plain consumer would repeat its last messages.
SESSION_TIMEOUT_MS = 30_000
CLASSIC = {"session.timeout.ms": SESSION_TIMEOUT_MS}
EAGER = {**CLASSIC, "partition.assignment.strategy": "range"}
COOPERATIVE = {**CLASSIC, "partition.assignment.strategy": "cooperative-sticky"}
CONSUMER_PROTOCOL = {"group.protocol": "consumer"}


def effect_of(message: Message, member: str) -> dict[str, Any]:
    return {"partition": message.partition(), "offset": message.offset(), "member": member}


@contextmanager
def plain_member(shop: Shop, name: str, options: dict[str, Any]) -> Iterator[None]:
    """Run the usual at-least-once loop, with librdkafka's automatic commits."""
    stopped = threading.Event()
    settings = {"group.id": shop.name, "auto.offset.reset": "earliest", **options}

    def consume() -> None:
        with Consumer(consumer_settings(shop.kafka, settings)) as consumer:
            consumer.subscribe([shop.name])
            while not stopped.is_set():
                message = consumer.poll(0.1)
                if message is not None and message.error() is None:
                    shop.db.effects.insert_one(effect_of(message, name))

    with ThreadPoolExecutor(1) as pool:
        run = pool.submit(consume)
        try:
            yield
        finally:
            stopped.set()
            run.result()


@contextmanager
def saferetry_member(shop: Shop, name: str, options: dict[str, Any]) -> Iterator[None]:
    app = shop.app()

    @app.topic(shop.name, max_batch_size=50)
    def handle(message) -> None:
        app.client[shop.db.name].effects.insert_one(effect_of(message, name))

    with shop.running(app, **options):
        yield


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("old", "new"),
    [
        pytest.param(COOPERATIVE, CLASSIC, id="cooperative"),
        pytest.param(
            EAGER,
            CONSUMER_PROTOCOL,
            id="eager to consumer protocol",
            marks=pytest.mark.consumer_protocol,
        ),
        pytest.param(
            CONSUMER_PROTOCOL,
            CONSUMER_PROTOCOL,
            id="consumer protocol",
            marks=pytest.mark.consumer_protocol,
        ),
    ],
)
def test_rolling_migration_and_rollback_skip_and_repeat_nothing(open_shop, old, new) -> None:
    shop = open_shop(partitions=PARTITIONS)
    if CONSUMER_PROTOCOL in (old, new):
        shop.set_group_timeouts(SESSION_TIMEOUT_MS)
    effects = shop.db.create_collection("effects")
    members: dict[str, ExitStack] = {}

    def offsets(partition: int) -> list[int]:
        return sorted(effect["offset"] for effect in effects.find({"partition": partition}))

    def progress() -> Counter[int]:
        return Counter({each: len(set(offsets(each))) for each in range(PARTITIONS)})

    def wait_until_all_work() -> None:
        effects.update_many({}, {"$set": {"seen": True}})
        fresh = {"seen": None}
        eventually(lambda: set(effects.distinct("member", fresh)) == set(members), TIMEOUT)
        eventually(lambda: len(effects.distinct("partition", fresh)) == PARTITIONS, TIMEOUT)

    def start(member, name: str, options: dict[str, Any]) -> None:
        members[name] = stack.enter_context(ExitStack())
        members[name].enter_context(member(shop, name, options))
        wait_until_all_work()

    def stop(name: str) -> None:
        members.pop(name).close()
        wait_until_all_work()

    traffic = Traffic(shop.kafka.address, shop.name, PARTITIONS, progress)
    with ExitStack() as stack:
        with traffic.watched(), traffic.flowing():
            start(plain_member, "old", old)
            start(saferetry_member, "rolled back", new)
            stop("rolled back")
            start(saferetry_member, "new", new)
            start(plain_member, "old, scaled up", old)
            stop("old")
            stop("old, scaled up")
        eventually(lambda: progress() == traffic.produced, TIMEOUT)
    for partition, count in traffic.produced.items():
        assert offsets(partition) == list(range(count))


def test_classic_member_refuses_to_join_eager_consumers(shop: Shop) -> None:
    app = shop.app()
    shop.add_insert_handler(app)
    shop.produce(["old"])
    with plain_member(shop, "old", EAGER):
        eventually(shop.db.effects.find_one, TIMEOUT)
        with pytest.raises(ConfigurationError, match=r"partition\.assignment\.strategy"):
            shop.run(app)
