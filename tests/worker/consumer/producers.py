"""What ordinary Kafka producers do to a topic: they abort transactions, and retry lost requests."""

from __future__ import annotations

from confluent_kafka import Producer

from tests.support import random_name
from tests.support.broker import Broker
from tests.worker.consumer.kafka_proxy import LostAcknowledgement

_TIMEOUT = 120.0  # seconds


def abort_then_commit(kafka: Broker, topic: str, aborted: bytes, committed: bytes) -> None:
    """Write two messages to the log, each in a transaction, and abort the first."""
    settings = {"bootstrap.servers": kafka.address, "transactional.id": random_name("producer")}
    producer = Producer({**settings, "log_level": 0})
    producer.init_transactions(_TIMEOUT)
    for value, end in (
        (aborted, producer.abort_transaction),
        (committed, producer.commit_transaction),
    ):
        producer.begin_transaction()
        producer.produce(topic, value, key=b"alice")
        assert producer.flush(_TIMEOUT) == 0  # or the abort would only discard it locally
        end(_TIMEOUT)


def produce_with_a_retry(kafka: Broker, topic: str, value: bytes, *, idempotent: bool) -> None:
    """Produce one message, whose first acknowledgement is lost."""
    with LostAcknowledgement(kafka) as proxy:
        settings = {"bootstrap.servers": proxy.address, "enable.idempotence": idempotent}
        producer = Producer({**settings, "log_level": 0})
        producer.produce(topic, value)
        assert producer.flush(_TIMEOUT) == 0
        assert proxy.has_happened
