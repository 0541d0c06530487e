"""Reads whole topics of Apache Kafka, without joining a group."""

from __future__ import annotations

import time
from contextlib import closing

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Message, TopicPartition

from tests.support.broker import Broker

_TIMEOUT = 90.0  # seconds


def open_reader(kafka: Broker, topic: str, isolation: str = "read_committed") -> Consumer:
    """Return a consumer at the start of each partition. It reports their ends as errors."""
    consumer = Consumer(
        {
            "bootstrap.servers": kafka.address,
            "group.id": "reader",
            "isolation.level": isolation,
            "enable.auto.commit": False,
            "enable.partition.eof": True,
            "fetch.wait.max.ms": 100,
            "log_level": 0,
        }
    )
    partitions = consumer.list_topics(topic, _TIMEOUT).topics[topic].partitions
    consumer.assign([TopicPartition(topic, each, OFFSET_BEGINNING) for each in partitions])
    return consumer


def read_to_end(kafka: Broker, topic: str, isolation: str = "read_committed") -> list[Message]:
    """Return all messages of a topic, waiting for the outcome of any open transaction."""
    return _read(kafka, topic, isolation, "read_uncommitted")


def read_so_far(kafka: Broker, topic: str) -> list[Message]:
    """Return the messages that a `read_committed` consumer can see now."""
    return _read(kafka, topic, "read_committed", "read_committed")


def _read(kafka: Broker, topic: str, isolation: str, isolation_of_end: str) -> list[Message]:
    messages = []
    deadline = time.monotonic() + _TIMEOUT
    with closing(open_reader(kafka, topic, isolation_of_end)) as reader:
        ends = {
            each.partition: reader.get_watermark_offsets(each, _TIMEOUT)[1]
            for each in reader.assignment()
        }
    with closing(open_reader(kafka, topic, isolation)) as reader:
        while ends:
            assert time.monotonic() < deadline, f"{topic} was not read up to {ends}"
            for message in reader.consume(10_000, 0.05):
                if message.error() is None:
                    messages.append(message)
                elif _is_at_end(message, ends):
                    ends.pop(message.partition(), None)
    return messages


def _is_at_end(event: Message, ends: dict[int, int]) -> bool:
    is_eof = event.error().code() == KafkaError._PARTITION_EOF
    return is_eof and event.offset() >= ends.get(event.partition(), 0)
