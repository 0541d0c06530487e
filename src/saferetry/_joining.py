"""How operations in a handler's context join its record: the private names of PyMongo that this needs, beside `_driver`."""

from __future__ import annotations

import functools
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from typing import Any

import pymongo
from pymongo import common
from wrapt import wrap_function_wrapper

from saferetry._steps import Steps, play, play_async

OWN_SESSION = (
    "an operation with a session of your own",
    "all operations of the handler are in one transaction already",
)
around: ContextVar[Any] = ContextVar(
    "saferetry_record", default=None
)  # the transaction of the record around this code


@functools.cache
def join_records() -> None:
    """From now on let operations in a handler's context join its record, whatever client they are made with.

    PyMongo's `ClientSession.bind` does nearly that. But it refuses each operation of any other client, of another cluster's
    too, and does not ask the session for its transaction's write concern and read preference (4.17 to 4.20: with
    `w=majority` in the URI each write gets error 72). Outside records nothing changes; a process without an `App` does without.
    """
    for client in ("MongoClient", "AsyncMongoClient"):
        wrap_function_wrapper(pymongo, f"{client}._get_bound_session", _session_of_the_record)
    for option in ("_write_concern_for", "_read_preference_for"):
        wrap_function_wrapper(common, f"BaseObject.{option}", _option_in_the_record)


def _session_of_the_record(
    original: Callable[[], Any], client: Any, _args: Any, _kwargs: Any
) -> Any:
    record = around.get()
    session, bound = record and record.session_for(client), original()
    if session and bound:
        raise record.refuse(*OWN_SESSION)
    return session or bound


def _option_in_the_record(
    original: Callable[[Any], Any], target: Any, args: tuple[Any], _kwargs: Any
) -> Any:
    (session,) = args
    if session is None and around.get() is not None:
        is_client = isinstance(target, pymongo.MongoClient | pymongo.AsyncMongoClient)
        session = (
            target if is_client else getattr(target, "database", target).client
        )._get_bound_session()
    return original(session)


@contextmanager
def outside() -> Iterator[None]:
    """Let operations in this context be no part of the record around it."""
    token = around.set(None)
    try:
        yield
    finally:
        around.reset(token)


def play_outside(steps: Steps[Any], client: Any) -> Any:
    """Make steps that are no part of the record around them; with asyncio, return what is to be awaited.

    In threads they get a context of their own: a signal that struck while the handler's is changed would leave it so.
    """
    if isinstance(client, pymongo.AsyncMongoClient):
        return _play_outside(steps)
    context = copy_context()
    context.run(around.set, None)
    return context.run(play, steps)


async def _play_outside(steps: Steps[Any]) -> Any:
    with outside():
        return await play_async(steps)


def record_of(session: Any) -> Any:
    """Return the transaction of a record that this session holds, or None."""
    return None if session is None or session._implicit else getattr(session, "owner", None)


def same_cluster(client: Any, other: Any) -> bool:
    """Tell whether two clients speak to the same servers: by process where both are connected, else by address."""
    mine, theirs = _processes(client), _processes(other)
    return bool(mine & theirs if mine and theirs else _addresses(client) & _addresses(other))


def _processes(client: Any) -> set[Any]:
    versions = (
        server.topology_version
        for server in client.topology_description.server_descriptions().values()
    )
    return {version["processId"] for version in versions if version}


def _addresses(client: Any) -> set[Any]:
    found: set[Any] = set()
    for host, port in client.topology_description.server_descriptions():
        try:
            found |= {
                (info[4][0], port)
                for info in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
            }
        except OSError:
            found.add((host, port))
    return found


def is_standalone(client: Any) -> bool:
    """Tell whether a client speaks to a server that is no replica set."""
    return any(
        server.server_type_name == "Standalone"
        for server in client.topology_description.server_descriptions().values()
    )


def place_of(value: Any) -> str | None:
    """Return the name of a database or a collection, PyMongo's or mongomock's; empty for a client, None for all else."""
    kind = value.__class__
    if kind.__module__.startswith(("pymongo.", "mongomock.", "saferetry.")):
        match kind.__name__.removeprefix("Async"):
            case "Collection":
                return str(value.full_name)
            case "Database":
                return str(value.name)
            case "MongoClient":
                return ""
    return None
