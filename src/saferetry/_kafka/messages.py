"""Typed accessors for consumed messages.

confluent-kafka declares a message's topic, partition and offset as optional, because it uses the
same class for delivery reports and errors. A message fetched from a partition has all three.
"""

from __future__ import annotations

from typing import cast

from confluent_kafka import Message, TopicPartition


def offset_of(message: Message) -> int:
    """Return the offset of a consumed message."""
    return cast("int", message.offset())


def origin_of(message: Message) -> str:
    """Return the position of a consumed message as "topic/partition/offset"."""
    return f"{message.topic()}/{message.partition()}/{message.offset()}"


def topic_partition_of(message: Message) -> TopicPartition:
    """Return the partition that a message was consumed from."""
    return TopicPartition(cast("str", message.topic()), cast("int", message.partition()))
