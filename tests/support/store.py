"""A collection for each test, with clients that connect through a fault-injecting proxy."""

from __future__ import annotations

import asyncio
import signal
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import pytest
from pymongo.errors import PyMongoError

from saferetry import Settings
from tests.conftest import RawClient
from tests.support import CommandLog, Fault, Proxy, app_name, fail_command, random_name, running
from tests.support.clock import shorten_backoff
from tests.support.driving import Api, done

INITIAL_DOCUMENTS = [{"_id": number, "n": 0, "t": 1, "state": "new"} for number in range(3)]


class Store:
    """A collection that starts with `INITIAL_DOCUMENTS`, and a factory of clients for it.

    Attributes:
        proxy: Injects network faults between the store's clients and the server.
        log: The commands that the store's clients have sent.
        direct: The collection through a plain PyMongo client that no fault affects.
    """

    def __init__(self, api: Api, proxy: Proxy, admin: RawClient) -> None:
        self.api = api
        self.proxy = proxy
        self.admin = admin
        self.name = random_name("c")
        self.app_name = app_name()
        self.log = CommandLog()
        self.direct = admin.shop[self.name]
        self.direct.insert_many(INITIAL_DOCUMENTS)

    def client(self, *, retry_ms: int = 20_000, **options: Any) -> Any:
        """Return a saferetry client."""
        settings = Settings(retry_ms=retry_ms)
        return self.api.client(
            self.proxy.uri(), self.log, appName=self.app_name, saferetry=settings, **options
        )

    def orders(self, **options: Any) -> Any:
        """Return the collection through a new saferetry client."""
        return self.client(**options).shop[self.name]

    def plain_orders(self, **options: Any) -> Any:
        """Return the collection through a new plain PyMongo client, subject to the same faults."""
        return self.api.plain_client(
            self.proxy.uri(), self.log, appName=self.app_name, **options
        ).shop[self.name]

    def lose_replies(self, *commands: str, times: int = 3) -> None:
        """Drop the next `times` replies to each of these commands.

        The default is more than one because PyMongo's own retry hides a single lost reply.
        """
        reply_counts = Counter[str]()

        def choose_fault(command: str, _frame: bytes) -> Fault | None:
            reply_counts[command] += 1
            return (
                Fault("close") if command in commands and reply_counts[command] <= times else None
            )

        self.proxy.follow(choose_fault)

    def fail(
        self, *commands: str, times: int | None = None, **data: Any
    ) -> AbstractContextManager[Callable[[], None]]:
        """Make the server fail these commands for the store's clients; see `fail_command`."""
        return fail_command(
            self.admin, app_name=self.app_name, commands=commands, times=times, **data
        )

    def running(self) -> list[str]:
        """Return the commands of the store's clients that are in flight on the server."""
        return [operation.command for operation in running(self.admin, self.app_name)]

    def values(self, field: str = "n") -> list[Any]:
        """Return one field of all documents, in the order of their `_id`."""
        return [document.get(field) for document in self.direct.find().sort("_id")]

    async def run_until_interrupted(self, call: Callable[[], Any]) -> None:
        """Run `call` and expect `interrupt` to end it.

        A sync call ends with an exception from a signal handler, an async one by cancellation.
        """

        async def run() -> None:
            await done(call())

        previous_handler = signal.signal(signal.SIGUSR1, signal.default_int_handler)
        try:
            with pytest.raises((KeyboardInterrupt, asyncio.CancelledError)):
                if self.api.is_async:
                    self._task = asyncio.create_task(run())
                    await self._task
                await run()
        finally:
            signal.signal(signal.SIGUSR1, previous_handler)

    def interrupt(self) -> None:
        """Interrupt the call in `run_until_interrupted`. Safe to call from any thread."""
        if self.api.is_async:
            self._task.get_loop().call_soon_threadsafe(self._task.cancel)
        else:
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)

    async def sleep(self, seconds: float) -> None:
        """Sleep without blocking the event loop of an async client."""
        if self.api.is_async:
            await asyncio.sleep(seconds)
        else:
            time.sleep(seconds)


@pytest.fixture(autouse=True)
def short_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    """Retry after 10 ms, so that simulated outages do not take seconds."""
    shorten_backoff(monkeypatch, 0.01, "OPERATION")


@pytest.fixture
def store(api: Api, proxy: Callable[..., Proxy], admin: RawClient) -> Store:
    """A new collection for this test."""
    return Store(api, proxy(), admin)


async def retry_in_caller(
    call: Callable[[], Any], errors: type[Exception] = PyMongoError, attempts: int = 4
) -> list[str]:
    """Retry `call` as an application's loop would; return the names of the errors it raised."""
    error_names: list[str] = []
    for _ in range(attempts):
        try:
            await done(call())
            break
        except errors as exc:
            error_names.append(type(exc).__name__)
    return error_names
