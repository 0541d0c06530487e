"""What differs between a sync and an async program, so that each program is written once.

An *action* is a function without arguments. With an async client, it may return an awaitable.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any

import pymongo

import saferetry

Action = Callable[[], object]
Body = Callable[[Any], Iterable[Action]]  # returns the actions for an argument

_CLIENT_OPTIONS = {"w": "majority", "socketTimeoutMS": 10_000}


class SyncRuntime:
    """Runs programs on a `MongoClient`, which is PyMongo's own if `is_plain`."""

    def __init__(self, uri: str, *, is_plain: bool) -> None:
        self.is_plain = is_plain
        self.client = (pymongo if is_plain else saferetry).MongoClient(uri, **_CLIENT_OPTIONS)
        self._background = ThreadPoolExecutor(1)

    @staticmethod
    def function(body: Body, result: object = None) -> Callable[..., Any]:
        """Return a function, without annotations, that performs the actions and has this result."""

        def handle(argument):
            for action in body(argument):
                action()
            return result

        return handle

    def run(self, actions: Iterable[Action]) -> None:
        for action in actions:
            action()

    def transaction(self, body: Body) -> object:
        """Perform the actions for a new session in `with_transaction`."""
        with self.client.start_session() as session:
            return session.with_transaction(self.function(body))

    def start(self, actions: Iterable[Action]) -> Future[None]:
        """Like `run`, in the background."""
        return self._background.submit(self.run, actions)

    def start_worker(self, app: saferetry.App, kafka: dict[str, Any] | None) -> Future[None]:
        return self.start([partial(app.run, kafka)])


class AsyncRuntime:
    """Like `SyncRuntime`, on an `AsyncMongoClient` whose event loop has its own thread."""

    def __init__(self, uri: str, *, is_plain: bool) -> None:
        self.is_plain = is_plain
        self.client = (pymongo if is_plain else saferetry).AsyncMongoClient(uri, **_CLIENT_OPTIONS)
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()

    @staticmethod
    def function(body: Body, result: object = None) -> Callable[..., Any]:
        async def handle(argument):
            await _perform(body(argument))
            return result

        return handle

    def run(self, actions: Iterable[Action]) -> None:
        self.start(actions).result()

    async def transaction(self, body: Body) -> object:
        async with self.client.start_session() as session:
            return await session.with_transaction(self.function(body))

    def start(self, actions: Iterable[Action]) -> Future[None]:
        return asyncio.run_coroutine_threadsafe(_perform(actions), self._loop)

    def start_worker(self, app: saferetry.App, kafka: dict[str, Any] | None) -> Future[None]:
        return self.start([partial(app.serve, kafka)])


Runtime = SyncRuntime | AsyncRuntime


async def _perform(actions: Iterable[Action]) -> None:
    for action in actions:
        if inspect.isawaitable(outcome := action()):
            await outcome
