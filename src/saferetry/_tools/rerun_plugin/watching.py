"""Installs an observer, and shows it the operations of all clients, whether real or in memory."""

import functools
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

from saferetry._client.driver.operation import Operation
from saferetry._client.driver.outside import may_write, targets_of, watch_operations
from saferetry._client.driver.types import AnyClient
from saferetry._engine.attempt.observers import CallObserver, observers
from saferetry._engine.transaction.base import Transaction

_READ_COMMANDS = ("aggregate", "count", "distinct", "find")
_SETUP_COMMANDS = ("create", "createIndexes")  # which ODMs send at a model's first use


@contextmanager
def watching(observer: CallObserver) -> Iterator[None]:
    """Let an observer see the handlers and operations of all threads during this block."""
    _patch_driver()
    observers.append(observer)
    try:
        yield
    finally:
        observers.remove(observer)


def count_writes(transaction: Transaction, scope: object) -> int:
    """Return how many writes, messages and after-commit calls a commit would keep."""
    return transaction.write_count(scope) + transaction.staged.count(scope)


def announce_write(client: AnyClient, namespaces: set[str]) -> None:
    """Tell the observers of a write that is about to be made."""
    for observer in tuple(observers):
        observer.on_write(client, namespaces)


def announce_if_read(
    client: AnyClient,
    namespace: str,
    method: str,
    args: Sequence[object],
    kwargs: Mapping[str, object],
) -> None:
    """Tell the observers of a call of an in-memory collection, if that method reads documents."""
    if method in ("find", "find_one"):
        query = args[0] if args else kwargs.get("filter")
        is_id = not (query is None or isinstance(query, Mapping))  # as in `find_one(7)`
        _announce_read(client, namespace, {"_id": query} if is_id else query)
    elif method in ("aggregate", "count_documents", "distinct", "estimated_document_count"):
        _announce_read(client, namespace, None)


def _announce_read(client: AnyClient, namespace: str, query: object) -> None:
    for observer in tuple(observers):
        observer.on_read(client, namespace, query)


@functools.cache
def _patch_driver() -> None:
    watch_operations(_announcing, is_wanted=lambda: observers)


@contextmanager
def _announcing(operation: Operation) -> Iterator[None]:
    if may_write(operation):
        if operation.name not in _SETUP_COMMANDS:
            announce_write(operation.client, targets_of(operation))
    elif operation.name in _READ_COMMANDS:
        _announce_read(operation.client, operation.target, operation.find_filter)
    yield
