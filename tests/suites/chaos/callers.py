"""An application that keeps calling MongoDB during an outage, and never retries by itself.

It makes only calls that the client resends, and calls of a handler. So it needs no excuse for the
manual's limits: `update_many`, `delete_many`, cursors, commands and the user's own transactions.
"""

from __future__ import annotations

import asyncio
import itertools
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

from pymongo import ReadPreference, WriteConcern
from pymongo.database import Database
from pymongo.monitoring import CommandListener

import saferetry
from tests.suites.campaign.awaiting import LoopThread, resolve, run_sync
from tests.support import eventually, random_name

# Longer than any outage that a test causes, so every error is raised with budget left.
BUDGET_MS = 120_000

_KEY_NOT_FOUND = 211
_PAUSE = 0.2  # seconds between two calls of a loop
_WRITES = ("insert_one", "update_one", "handler")
_CALLS = (*_WRITES, "find_one", "count_documents", "secondary read")


@dataclass(frozen=True)
class Setup:
    """A kind of client. With `timeoutMS`, the driver takes over a part of the retries."""

    is_async: bool
    has_timeout: bool

    def __str__(self) -> str:
        return ("async" if self.is_async else "sync") + (" with timeoutMS" * self.has_timeout)

    def client(self, uri: str, **options: Any) -> Any:
        """Return a new saferetry client of this kind."""
        client_class = saferetry.AsyncMongoClient if self.is_async else saferetry.MongoClient
        return client_class(f"{uri}&timeoutMS={BUDGET_MS}" if self.has_timeout else uri, **options)


SETUPS = [Setup(*values) for values in itertools.product((False, True), repeat=2)]


class MissingKeys(CommandListener):
    """Lists the commands that a server has answered with `KeyNotFound`, retried or not."""

    def __init__(self) -> None:
        self._commands: list[str] = []

    def __str__(self) -> str:
        return f"{len(self._commands)} replies with KeyNotFound, {self.writes} of them to writes"

    @property
    def writes(self) -> int:
        return sum(name in ("insert", "update") for name in self._commands)

    def started(self, event): ...

    def succeeded(self, event): ...

    def failed(self, event):
        if event.failure.get("code") == _KEY_NOT_FOUND:
            self._commands.append(event.command_name)


class Callers:
    """A loop for each kind of call on each kind of client.

    Args:
        uri: The application's connection string, which must have a query part.
        database: Where it writes, through a plain client that inspects the result.

    Attributes:
        missing_keys: How often its clients have met that error.
    """

    def __init__(self, uri: str, database: Database) -> None:
        self.missing_keys = MissingKeys()
        self._uri = uri
        self._stored = database.create_collection(random_name("calls"))
        everywhere = WriteConcern(w=len(database.client.admin.command("hello")["hosts"]))
        self._stored.with_options(write_concern=everywhere).insert_one({"_id": "read"})
        self._finished = {(setup, call): 0 for setup in SETUPS for call in _CALLS}
        self._acknowledged: list[str] = []
        self._errors: list[str] = []
        self._stopped = threading.Event()

    @property
    def calls(self) -> int:
        """How many calls have ended."""
        return sum(self._finished.values())

    @contextmanager
    def running(self) -> Iterator[None]:
        """Call in the background. Each loop makes a call before the block, and one after it."""
        with ExitStack() as stack:
            loop = stack.enter_context(LoopThread())
            clients = {setup: self._connect(setup) for setup in SETUPS}
            for client in clients.values():
                stack.callback(loop.run, _close(client))
            pool = stack.enter_context(ThreadPoolExecutor(len(self._finished)))
            stack.callback(self._stopped.set)
            loops = [
                pool.submit(loop.run if setup.is_async else run_sync, self._repeat(setup, *call))
                for setup, client in clients.items()
                for call in self._calls_of(setup, client).items()
            ]
            self.wait_for_calls()
            yield
            self.wait_for_calls()
        for each in loops:
            each.result()

    def wait_for_calls(self) -> None:
        """Wait until each loop has finished a call that begins from now on."""
        goals = {loop: count + 2 for loop, count in self._finished.items()}
        eventually(
            lambda: all(self._finished[loop] >= goal for loop, goal in goals.items()),
            BUDGET_MS / 1000,
        )

    def problems(self) -> list[str]:
        """Describe the calls that have raised, and the writes that are not stored exactly once."""
        found = [f"{count} times, {error}" for error, count in Counter(self._errors).items()]
        stored = Counter[str]()
        for document in self._stored.find({"times": {"$exists": True}}):
            stored[document.get("tag", document["_id"])] += document["times"]
        found += [f"{tag} is missing" for tag in self._acknowledged if not stored[tag]]
        found += [f"{tag} is stored {times} times" for tag, times in stored.items() if times > 1]
        return found

    def _connect(self, setup: Setup) -> Any:
        return setup.client(
            self._uri,
            saferetry=saferetry.Settings(retry_ms=BUDGET_MS, handler_retry_ms=BUDGET_MS),
            socketTimeoutMS=10_000,
            event_listeners=[self.missing_keys],
        )

    def _calls_of(self, setup: Setup, client: Any) -> dict[str, Callable[[str], Any]]:
        """Return functions of a unique tag, each of which has a true result if it works."""
        database = self._stored.database.name
        collection = client[database][self._stored.name]
        secondary = collection.with_options(read_preference=ReadPreference.SECONDARY_PREFERRED)

        def insert(tag):
            return collection.insert_one({"tag": tag, "times": 1})

        def increment(tag):
            return collection.update_one({"_id": tag}, {"$inc": {"times": 1}}, upsert=True)

        def handle(tag):
            return increment(tag).acknowledged

        async def handle_async(tag):
            return (await increment(tag)).acknowledged

        once = saferetry.App(random_name("app"), client, database=database).once(key="tag")
        return {
            "insert_one": insert,
            "update_one": increment,
            "handler": once(handle_async if setup.is_async else handle),
            "find_one": lambda _: collection.find_one({"_id": "read"}),
            "count_documents": lambda _: collection.count_documents({"_id": "read"}),
            "secondary read": lambda _: secondary.find_one({"_id": "read"}),
        }

    async def _repeat(self, setup: Setup, name: str, call: Callable[[str], Any]) -> None:
        sleep = asyncio.sleep if setup.is_async else time.sleep
        while not self._stopped.is_set():
            tag = f"{name} {self._finished[setup, name]} ({setup})"
            try:
                assert await resolve(call(tag)), "the result is empty"
            except Exception as exc:  # noqa: BLE001 - reported by `problems`
                cause = getattr(exc, "code", None) or str(exc)[:200]
                self._errors.append(f"{name} ({setup}) raised {type(exc).__name__}: {cause}")
            else:
                if name in _WRITES:
                    self._acknowledged.append(tag)
            self._finished[setup, name] += 1
            await resolve(sleep(_PAUSE))


async def _close(client: Any) -> None:
    await resolve(client.close())
