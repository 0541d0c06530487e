"""One app on a real server and one on a mock client, so that tests can compare the two."""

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
        self.api = api
        self.client = client
        self.db = client[database]
        self.attempts = 0
        self.app = App(random_name("app"), client, database=database)

    def once(self, **options: Any) -> Callable[[Work], Callable[..., Any]]:
        """Turn a coroutine function into a sync or async handler keyed by its `key` parameter."""
        return lambda work: self.app.once(key="key", **options)(self.api.function(work))


@pytest.fixture
def in_memory(api: Api) -> Shop:
    return Shop(api, AsyncMockClient() if api.is_async else MockClient(), "test")


@pytest.fixture
def on_server(api: Api, mongod: Mongod, database_name: str) -> Shop:
    return Shop(api, api.client(mongod.uri), database_name)


@pytest.fixture(params=["in_memory", pytest.param("on_server", marks=pytest.mark.server)])
def shop(request: pytest.FixtureRequest, api: Api) -> Shop:
    """Each of the two in turn."""
    return request.getfixturevalue(request.param)
