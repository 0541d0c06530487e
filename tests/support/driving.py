"""One test for both halves of PyMongo: `async def` tests that drive clients for threads and for asyncio alike.

A test says `await done(collection.insert_one({}))`: a client for threads has done its work by then and `done` hands the result
on; one for asyncio returns something to await.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pymongo
import pytest
from pymongo import common

import saferetry
from tests.support.commands import CommandLog

OPTIONS: dict[str, Any] = {
    "heartbeatFrequencyMS": 500,  # with polling, a server that said "not primary" is looked at again at once
    "serverMonitoringMode": "poll",
    "socketTimeoutMS": 5_000,
}
Work = Callable[..., Coroutine[Any, Any, Any]]


async def done(call: Any) -> Any:
    """Return the result of a call to either kind of client."""
    return await call if inspect.isawaitable(call) else call


class Api:
    """One half; closes the clients it made when the test ends."""

    def __init__(self, name: str) -> None:
        self.is_async = name == "async"
        self._clients: list[Any] = []

    def client(self, uri: str, log: CommandLog | None = None, **options: Any) -> Any:
        """Return a client of saferetry."""
        return self._made(
            saferetry.AsyncMongoClient if self.is_async else saferetry.MongoClient,
            uri,
            log,
            options,
        )

    def plain_client(self, uri: str, log: CommandLog | None = None, **options: Any) -> Any:
        """Return a client of PyMongo with the same options."""
        return self._made(
            pymongo.AsyncMongoClient if self.is_async else pymongo.MongoClient, uri, log, options
        )

    def function(self, work: Work) -> Callable[..., Any]:
        """Return a handler for this half: the coroutine function itself, or a plain function that does the same."""

        def plain(*args: Any, **kwargs: Any) -> Any:
            return _run_without_waiting(work(*args, **kwargs))

        plain.__name__ = plain.__qualname__ = work.__name__
        plain.__signature__ = inspect.signature(work)  # type: ignore[attr-defined]  # mypy does not know it
        return work if self.is_async else plain

    async def at_once(self, work: Work, count: int) -> list[Any]:
        """Run `work(0)`, `work(1)`, ... in threads or tasks, and return what they returned; the first error is raised."""
        if not self.is_async:
            with ThreadPoolExecutor(count) as pool:
                return list(pool.map(self.function(work), range(count)))
        # All end before an error is raised: cancelling many of the driver's tasks at once can leave its lock taken for ever.
        ends = await asyncio.gather(*map(work, range(count)), return_exceptions=True)
        for end in ends:
            if isinstance(end, BaseException):
                raise end
        return ends

    async def close(self) -> None:
        """Close all clients."""
        for client in self._clients:
            await done(client.close())

    def _made(
        self, kind: Callable[..., Any], uri: str, log: CommandLog | None, options: dict[str, Any]
    ) -> Any:
        own = {name: value for name, value in OPTIONS.items() if name not in uri}
        client = kind(uri, event_listeners=[log] if log else [], **{**own, **options})
        self._clients.append(client)
        return client


def _run_without_waiting(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine in which nothing waits, since all its calls are those of a client for threads."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    coroutine.close()
    raise AssertionError("it must not wait for anything else")


@pytest.fixture(autouse=True)
def short_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the driver look at a lost server again at once instead of after 0.5 s; its own suite does so (client_knobs)."""
    monkeypatch.setattr(common, "MIN_HEARTBEAT_INTERVAL", 0.02)


@pytest.fixture(params=["sync", "async"])
async def api(request: pytest.FixtureRequest, proxy: object) -> AsyncIterator[Api]:
    """PyMongo's half for threads, then the one for asyncio.

    It asks for `proxy` because the proxies must outlive the clients: closing a client without its server takes 30 seconds.
    """
    half = Api(request.param)
    yield half
    await half.close()
