"""A service under test: an `App` whose client connects through a fault-injecting proxy."""

from __future__ import annotations

import asyncio
import functools
import time
from collections.abc import Callable
from typing import Any

import pytest
from pymongo import DeleteOne, WriteConcern
from pymongo.errors import InvalidOperation

from saferetry import App, Settings
from tests.conftest import RawClient
from tests.support import PATIENCE, CommandLog, Proxy, random_name
from tests.support.driving import Api, Work, done

sync_only = pytest.mark.parametrize("api", ["sync"], indirect=True)
async_only = pytest.mark.parametrize("api", ["async"], indirect=True)


class Service:
    """A randomly named app with its client and database.

    Attributes:
        api: The PyMongo API under test, sync or async.
        app: The app that handlers are registered with.
        client: The app's client. Its commands pass through `proxy` and are recorded in `log`.
        client_options: Keyword arguments, such as credentials, for each client of the app.
        db: The database as accessed through `client`, for use in handlers.
        plain_db: The same database through a plain PyMongo client that bypasses the proxy.
        records: Its idempotency records. A change is majority-committed, so the app sees it.
        runs: How many times the handlers decorated with `once` have run in total.
    """

    def __init__(
        self, api: Api, proxy: Proxy, admin: RawClient, database: str, **client_options: Any
    ) -> None:
        self.api = api
        self.proxy = proxy
        self.plain_db = admin[database]
        self.records = self.plain_db.get_collection(
            "saferetry_records", write_concern=WriteConcern("majority")
        )
        self.client_options = client_options
        self.app = App(random_name("app"))
        self.log = CommandLog()
        self.runs = 0
        self.connect()

    def connect(self, *, handler_retry_ms: int = 30_000, **options: Any) -> None:
        """Give the app a new client, as after a restart. `options` are added to the URI."""
        uri = self.proxy.uri(self.plain_db.name, appName=self.app.name, **options)
        self.client = self.api.client(
            uri,
            self.log,
            saferetry=Settings(handler_retry_ms=handler_retry_ms),
            **self.client_options,
        )
        self.db = self.client[self.plain_db.name]
        self.app.client = self.client

    def once(self, key: Any = "key", **options: Any) -> Callable[[Work], Callable[..., Any]]:
        """Decorate a coroutine function as a sync or async handler, and count its runs."""

        def decorate(work: Work) -> Callable[..., Any]:
            @functools.wraps(work)
            async def counted(*args: Any, **kwargs: Any) -> Any:
                self.runs += 1
                return await work(*args, **kwargs)

            return self.app.once(key=key, **options)(self.api.function(counted))

        return decorate

    async def call_concurrently(self, handle: Callable[..., Any], *keys: Any) -> list[Any]:
        """Call a handler once per key, in concurrent threads or tasks."""

        async def call(number: int) -> Any:
            return await done(handle(keys[number]))

        return await self.api.run_concurrently(call, len(keys))

    async def insert(self, _id: Any, collection: str = "c", **fields: Any) -> None:
        """Insert a document through the app's client."""
        await done(self.db[collection].insert_one({"_id": _id, **fields}))

    async def lacks_client_bulk_write(self) -> bool:
        """Return whether the server is older than 8.0, after checking that the driver says so."""
        if self.plain_db.client.server_info()["versionArray"] >= [8]:
            return False
        with pytest.raises(InvalidOperation, match=r"8\.0"):
            await done(self.client.bulk_write([DeleteOne({}, namespace=self.db.c.full_name)]))
        return True

    def sleep(self, seconds: float) -> Any:
        """Sleep in a sync or async handler. Pass the result to `done`."""
        return asyncio.sleep(seconds) if self.api.is_async else time.sleep(seconds)

    async def wait_until(self, condition: Callable[[], object]) -> None:
        """Like `eventually`, but without blocking the event loop of an async client."""
        deadline = time.monotonic() + PATIENCE
        while not condition():
            assert time.monotonic() < deadline, f"not true after {PATIENCE:g} s"
            await done(self.sleep(0.01))

    def stored(self, field: str = "_id", collection: str = "c") -> list[Any]:
        """Return one field of every committed document, sorted by `repr`."""
        return sorted(
            (document.get(field) for document in self.plain_db[collection].find()), key=repr
        )


@pytest.fixture
def service(api: Api, proxy: Callable[..., Proxy], admin: RawClient, database_name: str) -> Service:
    """A service with its own proxy and database, once for each of the sync and async APIs."""
    return Service(api, proxy(), admin, database_name)


@pytest.fixture
def as_separate_processes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the reaper judge this process's calls only by what the server shows, as others would."""
    monkeypatch.setattr("saferetry._client.retry.reaper._sessions_running_here", set)


@pytest.fixture
def replay_disabled(monkeypatch: pytest.MonkeyPatch) -> None:
    """Rerun the handler after an abort instead of replaying, as when a read has changed."""
    monkeypatch.setattr("saferetry._engine.transaction.replay.log._MAX_STATEMENTS", 0)


@pytest.fixture
def whole_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a batch of messages from ending or being flushed early because the machine is slow."""
    monkeypatch.setattr("saferetry._worker.consumer.processing.batch._MAX_DURATION", PATIENCE)
    monkeypatch.setattr("saferetry._engine.transaction.buffering._SLOW_FLUSH", PATIENCE)
