"""An app on a server and one in memory: what users test with must do what their users get."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from saferetry import App
from saferetry.testing import AsyncMockClient, MockClient
from tests.support import Mongod, random_name
from tests.support.driving import Api, Work, api, short_heartbeats

__all__ = ["api", "short_heartbeats"]


class Shop:
    """An app and the database that its handlers write to."""

    def __init__(self, api: Api, client: Any, database: str) -> None:
        self.api, self.client, self.db, self.executions = api, client, client[database], 0
        self.app = App(random_name("app"), client, database=database)

    def once(self, **options: Any) -> Callable[[Work], Callable[..., Any]]:
        """Decorate a coroutine function as a handler for this half of PyMongo; its parameter `key` is the key."""
        return lambda work: self.app.once(key="key", **options)(self.api.function(work))


@pytest.fixture
def in_memory(api: Api) -> Shop:
    return Shop(api, AsyncMockClient() if api.is_async else MockClient(), "test")


@pytest.fixture
def on_server(api: Api, mongod: Mongod, database_name: str) -> Shop:
    return Shop(api, api.client(mongod.uri), database_name)
