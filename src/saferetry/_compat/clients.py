"""`wrap` and `prepare_gridfs`, and what the adapters need to know about a client."""

from __future__ import annotations

from functools import cache, partial
from typing import Any

from pymongo.asynchronous import mongo_client as async_driver
from pymongo.common import SERVER_SELECTION_TIMEOUT
from pymongo.synchronous import mongo_client as sync_driver

from saferetry import _deprecated
from saferetry._base.objects import module_name_of
from saferetry._base.steps import Steps
from saferetry._compat.errors import require
from saferetry._driver.adoption import adopt, is_closed
from saferetry._driver.backend import backend_of, is_async
from saferetry._driver.types import AnyClient
from saferetry._retry.client_state import live_clients, new_state, state_of
from saferetry.client import AsyncMongoClient, MongoClient
from saferetry.settings import Settings


def wrap(client: Any, settings: Settings | None = None) -> Any:
    """Turn a PyMongo client into saferetry's, in place. A mongomock client gets a proxy."""
    require(isinstance(settings, Settings | None), "wrap: settings must be a saferetry.Settings")
    if is_ours(client):
        require(
            settings in (None, state_of(client).settings),
            "wrap: this client has other settings already: pass them when it is created",
        )
        return client
    if any(module_name_of(base) == "mongomock.mongo_client" for base in type(client).__mro__):
        return _deprecated.load("testing.client").LegacyMockClient(client, settings)
    require(
        isinstance(client, sync_driver.MongoClient | async_driver.AsyncMongoClient),
        f"wrap: {type(client).__name__} is not a PyMongo client",
    )
    client._saferetry = new_state(settings)
    adopt(client, _subclass_of(client.__class__))
    client._configure_retries(client.options)
    return client


@cache
def _subclass_of(original: type) -> type:
    ours = MongoClient if issubclass(original, sync_driver.MongoClient) else AsyncMongoClient
    return ours if issubclass(ours, original) else type(original.__name__, (original, ours), {})


def prepare_gridfs(database: Any, bucket: str = "fs") -> Any:
    """Create the indexes of a GridFS bucket; an async database returns an awaitable."""

    def steps() -> Steps[None]:
        yield partial(database[f"{bucket}.files"].create_index, ["filename", "uploadDate"])
        yield partial(database[f"{bucket}.chunks"].create_index, ["files_id", "n"], unique=True)

    return backend_of(database.client).run(steps())


def is_ours(client: object) -> bool:
    """Return whether it is one of saferetry's clients, real or in memory."""
    return isinstance(client, MongoClient | AsyncMongoClient)


def only_client(*, for_async: bool) -> AnyClient | None:
    """Return the process's open client of one kind, unless there are several or none."""
    clients = [reference() for reference in live_clients.valuerefs()]
    candidates = [
        client
        for client in clients
        if client is not None and is_async(client) == for_async and not is_closed(client)
    ]
    return candidates[0] if len(candidates) == 1 else None


def overshoot_of(client: AnyClient) -> float:
    """Return the seconds that a last attempt may take after the budget, which only ends retries."""
    state = state_of(client)
    if not state.socket_timeout:
        return SERVER_SELECTION_TIMEOUT
    return max(client.options.server_selection_timeout, state.socket_timeout)
