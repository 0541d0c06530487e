"""A database of a shop, behind a network that loses replies."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from tests.conftest import RawClient
from tests.support import Proxy
from tests.support.driving import short_heartbeats

__all__ = ["short_heartbeats"]


class Shop:
    """What a library is given, and what it leaves.

    Attributes:
        uri: of the database, with the options of a service.
        db: the same by a plain client, without faults.
    """

    def __init__(self, proxy: Proxy, admin: RawClient, database: str) -> None:
        self._proxy, self.db = proxy, admin[database]
        self.uri = proxy.uri(
            database, heartbeatFrequencyMS=500, serverMonitoringMode="poll", socketTimeoutMS=5_000
        )

    def lose(self, command: str = "commitTransaction") -> None:
        """Lose the replies to the next commands of this name, one more than the driver tries by itself."""
        self._proxy.arm(command=command, times=2)

    def all_lost(self) -> bool:
        """Tell whether that has happened."""
        return self._proxy.hits == 2

    def orders(self, *fields: str) -> list[Any]:
        """Return these fields of all orders."""
        return sorted([order[field] for field in fields] for order in self.db.orders.find())


@pytest.fixture
def shop(proxy: Callable[..., Proxy], admin: RawClient, database_name: str) -> Shop:
    return Shop(proxy(), admin, database_name)
