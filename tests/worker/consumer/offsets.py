"""Stages the offsets and the changed topics that a consumer can find when it starts."""

from collections.abc import Callable
from dataclasses import replace

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from saferetry._worker.kafka.cluster import Cluster, ClusterInfo, TopicInfo
from tests.support import PATIENCE
from tests.support.group import TIMEOUT
from tests.support.shop import Shop

# The metadata of offsets committed by saferetry, for a deleted topic, and by an admin tool.
OUR_METADATA = "saferetry first"
STALE_METADATA = "saferetry an older topic"
TOOL_METADATA = ""


def produce_anew(shop: Shop, values: range, partition: int = 0) -> None:
    """Produce with a client that has no outdated metadata."""
    producer = Producer(
        {"bootstrap.servers": shop.kafka.address, "enable.idempotence": True, "log_level": 0}
    )
    for value in values:
        producer.produce(shop.name, str(value), partition=partition)
    assert producer.flush(TIMEOUT) == 0


@pytest.fixture
def present_as(monkeypatch):
    """Lets the broker pass for another cluster with the same messages, or for a new topic."""
    describe = Cluster.describe

    def present(cluster_id, topic_id=None):
        def disguised(*args, **kwargs):
            topics = describe(*args, **kwargs).topics.items()
            renamed = {name: replace(t, topic_id=topic_id or cluster_id) for name, t in topics}
            return ClusterInfo(cluster_id, renamed)

        monkeypatch.setattr(Cluster, "describe", disguised)

    return present


class MockBroker:
    """librdkafka's mock broker. Unlike the default test broker, it stores offset metadata."""

    def __init__(self) -> None:
        self._producer = Producer(
            {"bootstrap.servers": "none", "test.mock.num.brokers": 1, "log_level": 0}
        )
        broker = next(iter(self._producer.list_topics(timeout=PATIENCE).brokers.values()))
        self.address = f"{broker.host}:{broker.port}"

    def create_topic(self, name: str, partitions: int = 1) -> None:
        """Do nothing: the mock creates topics on demand, with four partitions."""

    def produce_many(self, topic: str, values: list[bytes], *, partition: int) -> None:
        for value in values:
            self._producer.produce(topic, value, partition=partition)
        assert self._producer.flush(PATIENCE) == 0


@pytest.fixture
def mock_shop(open_shop: Callable[..., Shop], monkeypatch: pytest.MonkeyPatch) -> Shop:
    """A shop on a broker that stores offset metadata."""
    monkeypatch.setattr(
        "tests.support.shop.FAST_JOIN_SETTINGS",
        {"session.timeout.ms": 6_000, "heartbeat.interval.ms": 500, "log_level": 0},
    )
    shop = open_shop(MockBroker())
    # The mock has no controller to describe its topics.
    cluster = ClusterInfo("mock", {shop.name: TopicInfo("first", 4, frozenset(range(4)))})
    monkeypatch.setattr(
        "saferetry._worker.kafka.cluster.Cluster.describe", lambda *_, **__: cluster
    )
    shop.produce(range(10))
    return shop


def commit_offset(shop: Shop, offset: int, metadata: str) -> None:
    """Commit an offset for the group, as a tool or another consumer does."""
    tool = Consumer(
        {"bootstrap.servers": shop.kafka.address, "group.id": shop.name, "log_level": 0}
    )
    tool.commit(
        offsets=[TopicPartition(shop.name, 0, offset, metadata=metadata)], asynchronous=False
    )
    tool.close()


def store_offset(shop: Shop, offset: int, topic_id: str = "first") -> None:
    """Store an offset in MongoDB, as if the messages before it had been processed."""
    document_id = {"app": shop.name, "topic": shop.name, "id": topic_id, "partition": 0}
    shop.db.saferetry_progress.insert_one(
        {"_id": document_id, "next": offset, "failures": 0, "cluster": "mock"}
    )
