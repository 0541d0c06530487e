"""A database behind a proxy that can drop replies."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from tests.conftest import RawClient
from tests.support import Proxy
from tests.support.driving import short_heartbeats

__all__ = ["short_heartbeats"]


class Shop:
    """The database that a library under test writes to.

    Attributes:
        uri: The connection string through the proxy, with options typical of a service.
        db: The same database through a plain PyMongo client that no fault affects.
    """

    def __init__(self, proxy: Proxy, admin: RawClient, database: str) -> None:
        self._proxy = proxy
        self.db = admin[database]
        self.uri = proxy.uri(
            database, heartbeatFrequencyMS=500, serverMonitoringMode="poll", socketTimeoutMS=5_000
        )

    def lose_replies(self, command: str = "commitTransaction") -> None:
        """Drop the next two replies to this command, one more than PyMongo's own retry covers."""
        self._proxy.arm(command=command, times=2)

    def replies_were_lost(self) -> bool:
        """Return whether the proxy has dropped both replies that `lose_replies` asked for."""
        return self._proxy.hits == 2

    def orders(self, *fields: str) -> list[Any]:
        """Return these fields of all orders."""
        return sorted([order[field] for field in fields] for order in self.db.orders.find())


@pytest.fixture
def shop(proxy: Callable[..., Proxy], admin: RawClient, database_name: str) -> Shop:
    return Shop(proxy(), admin, database_name)
