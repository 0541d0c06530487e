"""A collection for each test, and clients whose commands pass a network that loses replies."""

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

from saferetry import Settings, client
from tests.conftest import RawClient
from tests.support import CommandLog, Proxy, Strike, app_name, fail_command, random_name, running
from tests.support.driving import Api, api, done, short_heartbeats

__all__ = ["api", "short_heartbeats"]

THREE = [{"_id": number, "n": 0, "t": 1, "state": "new"} for number in range(3)]


class Store:
    """A collection with three documents.

    Attributes:
        proxy: the network of the clients that `client` and `orders` make; `log` has what they send.
        real: the collection by a plain client without faults.
    """

    def __init__(self, api: Api, proxy: Proxy, admin: RawClient) -> None:
        self.api, self.proxy, self.admin = api, proxy, admin
        self.name, self.app_name, self.log = random_name("c"), app_name(), CommandLog()
        self.real = admin.shop[self.name]
        self.real.insert_many(THREE)

    def client(self, *, retry_ms: int = 20_000, **options: Any) -> Any:
        """Return a saferetry client."""
        settings = Settings(retry_ms=retry_ms)
        return self.api.client(
            self.proxy.uri(), self.log, appName=self.app_name, saferetry=settings, **options
        )

    def orders(self, **options: Any) -> Any:
        """Return the collection by a new saferetry client."""
        return self.client(**options).shop[self.name]

    def plain_orders(self, **options: Any) -> Any:
        """Return the collection by a new plain client, with the same faults."""
        return self.api.plain_client(
            self.proxy.uri(), self.log, appName=self.app_name, **options
        ).shop[self.name]

    def lose(self, *commands: str, times: int = 3) -> None:
        """Let the next replies to each of these commands get lost. The driver's own second attempt hides a single one."""
        lost = Counter[str]()

        def strike(command: str, _frame: bytes) -> Strike | None:
            lost[command] += 1
            return Strike("close") if command in commands and lost[command] <= times else None

        self.proxy.follow(strike)

    def fail(
        self, *commands: str, times: int | None = None, **data: Any
    ) -> AbstractContextManager[Callable[[], None]]:
        """Let the server refuse these commands of our clients; see `fail_command`."""
        return fail_command(
            self.admin, app_name=self.app_name, commands=commands, times=times, **data
        )

    def running(self) -> list[str]:
        """Return the commands of our clients that the server is at."""
        return [operation.command for operation in running(self.admin, self.app_name)]

    def values(self, field: str = "n") -> list[Any]:
        """Return one field of all documents, in the order of their `_id`."""
        return [document.get(field) for document in self.real.find().sort("_id")]

    async def interrupted(self, call: Callable[[], Any]) -> None:
        """Make a call that `interrupt` ends: by an exception out of a signal handler, or by cancelling its task."""

        async def make() -> None:
            await done(call())

        before = signal.signal(signal.SIGUSR1, signal.default_int_handler)
        try:
            with pytest.raises((KeyboardInterrupt, asyncio.CancelledError)):
                if self.api.is_async:
                    self._task = asyncio.create_task(make())
                    await self._task
                await make()
        finally:
            signal.signal(signal.SIGUSR1, before)

    def interrupt(self) -> None:
        """End the call; from any thread."""
        if self.api.is_async:
            self._task.get_loop().call_soon_threadsafe(self._cancel)
        else:
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)

    def _cancel(self) -> None:
        if (
            not self._task.done()
        ):  # Python 3.11 can lose a cancellation while the driver sends: gh-86296
            self._task.cancel()
            self._task.get_loop().call_later(0.1, self._cancel)

    async def pause(self, seconds: float) -> None:
        """Let time go by."""
        await asyncio.sleep(seconds) if self.api.is_async else time.sleep(seconds)


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Wait for milliseconds where an outage would last for seconds."""
    monkeypatch.setattr(client, "_LONGEST_WAIT", 0.02)


@pytest.fixture
def store(api: Api, proxy: Callable[..., Proxy], admin: RawClient) -> Store:
    """A collection of the test's own."""
    return Store(api, proxy(), admin)


async def until_done(
    call: Callable[[], Any], errors: type[Exception] = PyMongoError, attempts: int = 4
) -> list[str]:
    """Repeat a call as people's loops do, and return the names of the errors that it met."""
    met: list[str] = []
    for _ in range(attempts):
        try:
            await done(call())
            break
        except errors as exc:
            met.append(type(exc).__name__)
    return met
