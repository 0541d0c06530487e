"""Records in tests: an app whose commands pass a network that can fail, and what is really in its database."""

from __future__ import annotations

import asyncio
import functools
import time
from collections.abc import Callable
from typing import Any

from saferetry import App, Settings
from tests.conftest import RawClient
from tests.support import CommandLog, Proxy, random_name
from tests.support.driving import Api, Work, done


class Records:
    """An app named at random, and its database.

    Attributes:
        api: the half of PyMongo.
        app: its client's commands pass `proxy` and are logged in `log`.
        client: the app's.
        db: the database by the app's client, for handlers.
        real: the same database by a plain client, which the proxy does not hit.
        runs: how often handlers made by `once` ran.
    """

    def __init__(
        self, api: Api, proxy: Proxy, admin: RawClient, database: str, **login: str
    ) -> None:
        """Connect; `login` goes to each client of the app."""
        self.api, self.proxy, self.real, self._login = api, proxy, admin[database], login
        self.app = App(random_name("app"))
        self.log = CommandLog()
        self.runs = 0
        self.connect()

    def connect(self, *, record_ms: int = 30_000, **options: Any) -> None:
        """Give the app a new client, as a new process would; options go into the URI."""
        uri = self.proxy.uri(self.real.name, appName=self.app.name, **options)
        self.client = self.api.client(
            uri, self.log, saferetry=Settings(record_ms=record_ms), **self._login
        )
        self.db = self.client[self.real.name]
        self.app.client = self.client

    def once(self, key: Any = "key", **options: Any) -> Callable[[Work], Callable[..., Any]]:
        """Decorate a coroutine function as a handler for this half, and count its runs."""

        def decorate(work: Work) -> Callable[..., Any]:
            @functools.wraps(work)
            async def counted(*args: Any, **kwargs: Any) -> Any:
                self.runs += 1
                return await work(*args, **kwargs)

            return self.app.once(key=key, **options)(self.api.function(counted))

        return decorate

    async def at_once(self, handle: Callable[..., Any], *keys: Any) -> list[Any]:
        """Call a handler with each of these keys, all at the same time."""

        async def call(number: int) -> Any:
            return await done(handle(keys[number]))

        return await self.api.at_once(call, len(keys))

    async def insert(self, _id: Any, collection: str = "c", **fields: Any) -> None:
        """Insert a document as part of a handler."""
        await done(self.db[collection].insert_one({"_id": _id, **fields}))

    def pause(self, seconds: float) -> Any:
        """Let time go by in a handler."""
        return asyncio.sleep(seconds) if self.api.is_async else time.sleep(seconds)

    def found(self, field: str = "_id", collection: str = "c") -> list[Any]:
        """Return one field of all documents that are really there, sorted."""
        return sorted((document.get(field) for document in self.real[collection].find()), key=repr)
