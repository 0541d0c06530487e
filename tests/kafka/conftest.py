"""A broker for all tests of a worker, and a shop for each test."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.conftest import RawClient
from tests.kafka.shop import Shop
from tests.support import Mongod
from tests.support.broker import Broker
from tests.support.driving import short_heartbeats

__all__ = ["short_heartbeats"]


@pytest.fixture(scope="session")
def kafka() -> Iterator[Broker]:
    """A broker; KAFKA=host:port names another one."""
    with Broker() as broker:
        yield broker


@pytest.fixture
def open_shop(
    kafka: Broker, mongod: Mongod, admin: RawClient, database_name: str
) -> Iterator[Callable[..., Shop]]:
    """A function that makes a topic and its database: `open_shop(partitions=20)`."""
    shops: list[Shop] = []

    def open_one(broker: Any = kafka, partitions: int = 1) -> Shop:
        shops.append(Shop(broker, mongod.uri, admin, database_name))
        broker.create_topic(shops[-1].name, partitions)
        broker.create_topic(shops[-1].dead)
        return shops[-1]

    yield open_one
    for shop in shops:
        shop.close()


@pytest.fixture
def shop(open_shop: Callable[..., Shop]) -> Shop:
    """A topic with one partition, and its database."""
    return open_shop()


@pytest.fixture
def own_kafka() -> Iterator[Broker]:
    """A broker that a test may stop."""
    with Broker() as broker:
        yield broker
