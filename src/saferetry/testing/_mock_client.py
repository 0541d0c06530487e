"""In-memory clients, which adapt mongomock to PyMongo's sync and async APIs."""

from __future__ import annotations

import inspect
import threading
import uuid
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    ExitStack,
    contextmanager,
)
from functools import partial
from itertools import islice
from typing import Any, cast
from unittest import mock

import wrapt
from pymongo.errors import OperationFailure
from pymongo.read_concern import ReadConcern
from pymongo.write_concern import WriteConcern

from saferetry._base.error_codes import Code
from saferetry._driver.backend import is_async
from saferetry._driver.binding import AmbientTransaction, ambient_session, transaction_of
from saferetry._driver.explicit_session import ExplicitSession, new_explicit_session
from saferetry._driver.types import AnyClient, AnySession
from saferetry._retry.compat_hooks import compat_hooks
from saferetry._transaction.budget import RetryBudget
from saferetry._transaction.deployment import DeployedState, deployment_of
from saferetry._transaction.outside import running_left_transactions, write_observers
from saferetry.client import AsyncMongoClient, MongoClient
from saferetry.settings import Settings
from saferetry.testing._mongomock import documents_of, mongomock, supported_options
from saferetry.testing._transaction import MemoryDeployment, MemoryTransaction

_WRITE_PREFIXES = ("insert_", "update_", "replace_", "delete_", "bulk_", "find_one_and_")
_NOT_IN_TRANSACTIONS = (
    "command",
    "drop",
    "list_collection",
    "list_database",
    "rename",
    "server_info",
)
_NOT_AWAITED = (
    "allow_disk_use",
    "batch_size",
    "clone",
    "find",
    "hint",
    "limit",
    "max_time_ms",
    "rewind",
    "skip",
    "sort",
    "with_options",
)

_operation_lock = threading.RLock()  # an operation's argument may be a cursor

# `Any`, so that type checkers accept a mock where a client is expected.
_ObjectProxy: Any = wrapt.ObjectProxy


class _Adapter(_ObjectProxy):  # type: ignore[misc]  # untyped base
    """A mongomock object that takes PyMongo's arguments, and is awaited where PyMongo's is."""

    def __init__(self, wrapped: object, client: AnyClient) -> None:
        super().__init__(wrapped)
        self._self_client = client

    def __getattr__(self, name: str) -> Any:
        member = getattr(self.__wrapped__, name)
        if not inspect.ismethod(member):
            return self._adapt(member)
        if is_async(self._self_client) and name not in _NOT_AWAITED and not name.startswith("get_"):
            return partial(_as_coroutine, self._call, member)
        return partial(self._call, member)

    def __getitem__(self, key: object) -> Any:
        return self._adapt(self.__wrapped__[key])

    def __repr__(self) -> str:
        return repr(self.__wrapped__)

    def __iter__(self) -> Iterator[Any]:
        return self if isinstance(self.__wrapped__, Iterator) else iter(self.__wrapped__)

    def __next__(self) -> Any:
        with _operation_lock, _without_left_transactions():  # a cursor reads at its first use
            return next(self.__wrapped__)

    async def __aiter__(self) -> AsyncIterator[Any]:
        for document in self:
            yield document

    def to_list(self, length: int | None = None) -> Any:
        documents = islice(self, length)
        return _as_coroutine(list, documents) if is_async(self._self_client) else list(documents)

    def _adapt(self, value: object) -> Any:
        if isinstance(value, mongomock.MongoClient):
            return self._self_client
        if type(value).__module__.startswith("mongomock.") or inspect.isgenerator(value):
            return _Adapter(value, self._self_client)
        return value

    def _call(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        client = self._self_client
        deployment = cast("MemoryDeployment", deployment_of(client))
        execute = partial(self._execute, method)
        return deployment.call(client, self, method.__name__, execute, args, kwargs)

    def _execute(
        self,
        method: Callable[..., Any],
        *args: Any,
        session: AnySession | None = None,
        **kwargs: Any,
    ) -> Any:
        """Call a method, in the current handler's transaction if there is one."""
        compat_hooks.before_memory_call(self._self_client)
        name = method.__name__
        operation = partial(method, *args, **supported_options(kwargs))
        if name.startswith(_WRITE_PREFIXES) and running_left_transactions():
            for observer in tuple(write_observers):
                observer({self.__wrapped__.full_name})
        with (
            joined_transaction(self._self_client, session) as transaction,
            _operation_lock,
            _without_left_transactions(transaction),
        ):
            if isinstance(transaction, MemoryTransaction):
                if name.startswith(_NOT_IN_TRANSACTIONS):
                    error = OperationFailure(
                        f"Cannot run {name!r} in a multi-document transaction",
                        Code.OPERATION_NOT_SUPPORTED_IN_TRANSACTION.value,
                    )
                    transaction.lifecycle.doom(error, retry=False)
                    raise error
                if name.startswith(_WRITE_PREFIXES):
                    return transaction.write(documents_of(self.__wrapped__), operation)
            return self._adapt(operation())


@contextmanager
def _without_left_transactions(joined: AmbientTransaction | None = None) -> Iterator[None]:
    """Hide uncommitted writes from an operation in `outside_transaction`, unless it joins them."""
    with ExitStack() as stack:
        for transaction in reversed(running_left_transactions()):
            if isinstance(transaction, MemoryTransaction) and transaction is not joined:
                stack.enter_context(transaction.hidden())
        yield


async def _as_coroutine(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    return function(*args, **kwargs)


class MockClient(_Adapter):
    """An in-memory `MongoClient` on which handlers commit, deduplicate and roll back.

    Each instance is a separate server. Pass it to an `App`, or set `app.client` if the handlers
    are decorated already. Handlers run one at a time, so there are no write conflicts. It has no
    GridFS, and supports only mongomock's queries and updates. `retry_on` gives up after one
    second. Of the arguments, only the default database in `host` and `tz_aware` count. Your own
    transactions work only inside a handler. A direct call of a topic's handler also takes a stub or
    the decoded value, which counts as a new message each time.

    Example:
        client = MockClient()
        app = App("billing", client)
    """

    __class__ = MongoClient  # type: ignore[assignment]  # for `isinstance`, as in `unittest.mock`
    _loop = None  # it works in any event loop
    __enter__: Any = AbstractContextManager.__enter__  # returns this client, not mongomock's
    __aenter__: Any = AbstractAsyncContextManager.__aenter__
    __aexit__: Any = AbstractAsyncContextManager.__aexit__
    read_concern = ReadConcern()
    write_concern = WriteConcern()

    def __init__(self, host: str = "mongodb://localhost/test", **options: Any) -> None:
        super().__init__(mongomock.MongoClient(host, **options), self)
        deployment = MemoryDeployment(uuid.uuid4().hex, [])
        self._saferetry = DeployedState(Settings(handler_retry_ms=1_000), deployment=deployment)
        self.topology_description = mock.Mock(server_descriptions=dict)

    def append_metadata(self, driver_info: object) -> None:
        """Ignore a library's addition to the connection handshake."""

    def start_session(self, **options: Any) -> Any:
        """Start a session. Its transactions work only inside a handler."""
        return new_explicit_session(self, options)

    def _return_server_session(self, server_session: object) -> None:
        """Ignore the end of a session, because there is no pool."""


class AsyncMockClient(MockClient):
    """An in-memory `AsyncMongoClient`, with the behaviour and limits of `MockClient`."""

    __class__ = AsyncMongoClient  # type: ignore[assignment]  # for `isinstance`


def real_client_guard() -> MemoryTransaction:
    """Return a transaction that no operation joins, but that refuses those of real clients."""
    return MemoryTransaction(MockClient(), "", RetryBudget(0.0), [])


@contextmanager
def joined_transaction(
    client: AnyClient, session: AnySession | None
) -> Iterator[AmbientTransaction | None]:
    """Yield the handler's transaction, if any, for an operation with this `session=` argument.

    Raises:
        NotImplementedError: the session has a transaction outside any handler.
    """
    session = session or ambient_session(client)
    if not isinstance(session, ExplicitSession):
        yield transaction_of(session)
        return
    transaction = session.transaction_to_join()
    if transaction is None and session.in_transaction:
        raise NotImplementedError(
            "the in-memory client has transactions only inside a handler: call this code from "
            "one, or test it on a real server"
        )
    with session.statement_scope():
        yield transaction
