"""Taking messages from librdkafka in bulk, without moving its position past any."""

from __future__ import annotations

from itertools import islice

from confluent_kafka import Consumer, Message, libversion

_MAX_MESSAGES = 500
# Before 2.13.2, `consume` counts the end of a partition, or an error, as a message. A rebalance
# then resumes one offset too late, and the gap cannot be told from that of a compacted topic.
_FIRST_WITH_SAFE_CONSUME = 0x020D0200
_IS_CONSUME_SAFE = libversion()[1] >= _FIRST_WITH_SAFE_CONSUME


def poll_many(consumer: Consumer, timeout: float) -> list[Message]:
    """Wait up to `timeout` seconds for a message or event, and add the others that are ready."""
    first = consumer.poll(timeout)
    if first is None:
        return []
    if _IS_CONSUME_SAFE:
        return [first, *consumer.consume(_MAX_MESSAGES, 0)]
    ready = iter(lambda: consumer.poll(0), None)
    return [first, *islice(ready, _MAX_MESSAGES)]
