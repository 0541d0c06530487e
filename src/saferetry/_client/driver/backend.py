"""Selects how steps are run: directly for `MongoClient`, as a coroutine for `AsyncMongoClient`."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from pymongo.asynchronous.mongo_client import AsyncMongoClient

from saferetry._base import steps
from saferetry._base.steps import Steps
from saferetry._client.driver.types import AnyClient

# A plain `def` comes first, because with the other client one forgotten `await` loses a write.
NEEDS_ASYNC_CLIENT = (
    "is a coroutine function, but its app's client is sync: define it with a plain `def`. To stay "
    "async, it needs an AsyncMongoClient, and an `await` before each MongoDB operation"
)


@dataclass(frozen=True, slots=True)
class Backend:
    """PyMongo's sync or async API.

    Attributes:
        run: runs steps and returns their result, or an awaitable of it for the async API.
        run_shielded: the same, but the steps continue if the calling task is cancelled.
    """

    run: Callable[[Steps[Any]], Any]
    run_shielded: Callable[[Steps[Any]], Any]


SYNC = Backend(run=steps.run, run_shielded=steps.run)
ASYNC = Backend(run=steps.run_async, run_shielded=steps.run_shielded)


def backend_of(client: AnyClient) -> Backend:
    """Return the backend that a client belongs to."""
    return ASYNC if isinstance(client, AsyncMongoClient) else SYNC


def is_async(client: AnyClient) -> bool:
    """Return whether a client is an `AsyncMongoClient`."""
    return isinstance(client, AsyncMongoClient)


def event_loop_of(client: AnyClient) -> asyncio.AbstractEventLoop | None:
    """Return the event loop that an `AsyncMongoClient` is tied to, if any."""
    return client._loop


def tie_to_event_loop(client: AnyClient, loop: asyncio.AbstractEventLoop) -> None:
    """Tie an `AsyncMongoClient` to an event loop, as its first operation there would."""
    client._loop = loop
