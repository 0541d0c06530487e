"""Reading and disturbing a consumer group's offsets in Kafka."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing

import pytest
from confluent_kafka import Consumer, TopicPartition

from saferetry._base import backoff
from saferetry._worker.consumer.polling.consumer import is_retryable
from saferetry._worker.runtime.retrying import retry
from tests.support.shop import Shop

TIMEOUT = 60.0  # seconds


def group_client(shop: Shop, **settings: object) -> closing[Consumer]:
    """Return a plain consumer of the shop's group."""
    own = {"bootstrap.servers": shop.kafka.address, "group.id": shop.name, "log_level": 0}
    return closing(Consumer({**own, **settings}))


def once_available[T](request: Callable[..., T], *args: object) -> T:
    """Repeat a request until the broker is ready for it."""
    return retry(lambda: request(*args), backoff.STARTUP, is_retryable, timeout=TIMEOUT)


def committed_offset(shop: Shop) -> int:
    """Return the group's offset in the first partition, once the group has a coordinator."""
    with group_client(shop) as tool:
        return once_available(tool.committed, [TopicPartition(shop.name, 0)], TIMEOUT)[0].offset


def use_consumer(monkeypatch: pytest.MonkeyPatch, consumer_class: type[Consumer]) -> None:
    """Make apps use a subclass, for answers that no broker gives on demand."""
    monkeypatch.setattr("saferetry._worker.kafka.clients.Consumer", consumer_class)


def numbers(*bounds: int) -> list[str]:
    """Return the effects of the messages `range(*bounds)`."""
    return [str(number) for number in range(*bounds)]
