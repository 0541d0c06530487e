"""Makes the operations in a handler's context join its transaction without `session=`.

PyMongo's `ClientSession.bind` comes close. However, it rejects every operation of another client,
even one on another cluster. In 4.17 to 4.21 it also ignores the transaction's write concern and
read preference, so that each write fails with InvalidOptions if the URI has `w=majority`.
"""

import functools
from collections.abc import Callable
from contextlib import AbstractContextManager
from contextvars import ContextVar, copy_context
from typing import Any, Protocol

from pymongo import common
from pymongo.asynchronous import client_session as async_session
from pymongo.asynchronous.client_bulk import _AsyncClientBulk
from pymongo.asynchronous.collection import AsyncCollection
from pymongo.asynchronous.mongo_client import AsyncMongoClient
from pymongo.read_concern import ReadConcern
from pymongo.synchronous import client_session as sync_session
from pymongo.synchronous.client_bulk import _ClientBulk
from pymongo.synchronous.collection import Collection
from pymongo.synchronous.mongo_client import MongoClient
from pymongo.write_concern import WriteConcern

from saferetry._base.steps import Steps, run, run_async
from saferetry._base.tracebacks import shorten
from saferetry._client.driver.backend import backend_of, is_async
from saferetry._client.driver.operation import WRITE_COMMANDS, Operation
from saferetry._client.driver.types import AnyClient, AnySession
from saferetry.errors import TransactionUsageError


class AmbientTransaction(Protocol):
    """A handler's transaction, as the clients see it."""

    session: AnySession
    joined_sessions: set[AnySession]

    @property
    def has_ended(self) -> bool:
        """Whether it is committed or aborted. A task may outlive the handler that started it."""

    def session_for(self, client: AnyClient) -> AnySession | None:
        """Return the session for an operation of this client, or None to run it outside.

        Raises:
            TransactionUsageError: the operation would have to join the transaction, but cannot.
        """

    def refuse(self, what: str, remedy: str) -> TransactionUsageError:
        """Return the error for something that cannot join, and rule out the commit."""

    def refuse_if_rolled_back(self) -> None:
        """Raise `TransactionUsageError` if the running code has outlived a rollback."""

    def write_count(self, scope: object) -> int:
        """Return how many writes the handler, or a call nested in it, has made."""

    def begin_inner(
        self, read_concern: ReadConcern, write_concern: WriteConcern
    ) -> Steps[InnerTransaction | None]:
        """Start a transaction within this one, or return None if this one has committed."""


class InnerTransaction(Protocol):
    """A transaction that the application has started inside the handler's, which is `outer`."""

    outer: AmbientTransaction

    @property
    def is_open(self) -> bool:
        """Whether it can still be committed."""

    def entered(self) -> AbstractContextManager[None]:
        """Return a context in which statements belong to it."""

    def commit(self) -> None:
        """Leave its writes to the handler's commit."""

    def abort(self) -> None:
        """Undo its writes."""


# The remedies for refusals that several modules raise. Leaving the transaction would silence each,
# and a topic's handler may have no other way, so they name its price.
_IF_OUTSIDE = (
    "In saferetry.outside_transaction(), it would miss the handler's writes and may be repeated"
)
USE_COLLECTION_METHODS = f"use the collection's methods. {_IF_OUTSIDE}"
WRITE_THE_RESULTS = f"write the pipeline's results yourself. {_IF_OUTSIDE}"
USE_ONE_CLIENT = (
    "use the app's own client, as in saferetry's docs/handler-rules.md#use-one-client. "
    f"{_IF_OUTSIDE}"
)

current_transaction: ContextVar[AmbientTransaction | None] = ContextVar(
    "saferetry_transaction", default=None
)


class StatementExecutor(AmbientTransaction, Protocol):
    """A transaction that runs the driver's operations."""

    def execute(self, operation: Operation) -> Steps[Any]:
        """Run an operation as a statement of the transaction, and return its result."""

    def rule_out_commit(self, error: Exception) -> None:
        """Make the call end with this infrastructure error, even if the handler catches it."""


@functools.cache
def install_binding() -> None:
    """Patch PyMongo's client classes, once. Operations outside handlers are unaffected."""
    from wrapt import wrap_function_wrapper  # noqa: PLC0415 - the client alone does not need it

    for client in (MongoClient, AsyncMongoClient):
        wrap_function_wrapper(client, "_get_bound_session", _get_bound_session)
        wrap_function_wrapper(client, "_send_cluster_time", _check_connected_client)
        wrap_function_wrapper(client, "_conn_for_writes", _connect_for_unacknowledged_bulk)
    wrap_function_wrapper(common, "BaseObject._read_preference_for", _get_option)
    wrap_function_wrapper(common, "BaseObject._write_concern_for", _get_write_concern)
    for collection in (Collection, AsyncCollection):
        wrap_function_wrapper(collection, "estimated_document_count", _estimated_count)
    for bulk in (_ClientBulk, _AsyncClientBulk):
        wrap_function_wrapper(bulk, "execute", _execute_client_bulk)


def _get_bound_session(
    original: Callable[[], AnySession | None], client: AnyClient, _args: object, _kwargs: object
) -> AnySession | None:
    transaction = current_transaction.get()
    if transaction is None or (session := transaction.session_for(client)) is None:
        return original()
    return original() or session  # one that the application has bound joins at dispatch


def _check_connected_client(
    original: Callable[..., None], client: AnyClient, args: tuple[Any, ...], kwargs: Any
) -> None:
    """Refuse the write of another client that has turned out to be on the handler's cluster.

    When its first operation looks for a session, a client may not have resolved its SRV name yet.
    """
    transaction = current_transaction.get()
    if transaction is not None and next(iter(args[0])) in WRITE_COMMANDS:
        transaction.session_for(client)
    original(*args, **kwargs)


def _connect_for_unacknowledged_bulk(
    original: Callable[..., object], client: AnyClient, args: tuple[object, ...], kwargs: Any
) -> object:
    """Do the same for a bulk write with `w=0`, which the driver sends without a cluster time."""
    transaction = current_transaction.get()
    if transaction is None:
        return original(*args, **kwargs)

    def select_and_check() -> Steps[object]:
        checkout = yield functools.partial(original, *args, **kwargs)  # takes no connection yet
        transaction.session_for(client)
        return checkout

    return backend_of(client).run(select_and_check())


def _get_option(
    original: Callable[[AnySession | None], object],
    target: Any,
    args: tuple[AnySession | None],
    _kwargs: object,
) -> object:
    (session,) = args
    if (transaction := current_transaction.get()) is not None:
        client = _client_of(target)
        session = transaction.session_for(client) or session or client._get_bound_session()
    return original(session)


def _get_write_concern(
    original: Callable[[AnySession | None], object],
    target: Any,
    args: tuple[AnySession | None],
    kwargs: object,
) -> object:
    """Refuse a write that comes too late, also an unacknowledged one, which is not dispatched."""
    if current_transaction.get() is not None and (joined := transaction_for(_client_of(target))):
        joined.refuse_if_rolled_back()
    return _get_option(original, target, args, kwargs)


def _client_of(target: Any) -> Any:
    """Go by type, because a client, a database and a collection answer to any attribute."""
    if isinstance(target, Collection | AsyncCollection):
        return target.database.client
    return target if isinstance(target, MongoClient | AsyncMongoClient) else target.client


def _estimated_count(
    original: Callable[..., object], collection: Any, args: tuple[object, ...], kwargs: Any
) -> object:
    """Count exactly in a handler, because transactions do not support the `count` command."""
    if "session" in kwargs or transaction_for(collection.database.client) is None:
        return original(*args, **kwargs)
    return collection.count_documents({}, None, *args, **kwargs)


def _execute_client_bulk(
    original: Callable[..., object], bulk: Any, args: tuple[object, ...], kwargs: Any
) -> object:
    """Ignore `w=0` in a handler, as other writes do. The driver would not look for a session."""
    if not bulk.write_concern.acknowledged and transaction_for(bulk.client) is not None:
        bulk.write_concern = WriteConcern()
    return original(*args, **kwargs)


def transaction_for(client: AnyClient) -> StatementExecutor | None:
    """Return the handler's transaction that this client's operations join here, if any."""
    transaction = current_transaction.get()
    return None if transaction is None else transaction_of(transaction.session_for(client))


def ambient_session(client: AnyClient) -> AnySession | None:
    """Return the session that an operation without `session=` gets from the driver here."""
    # Looked up on the class, because the in-memory client does not inherit the method.
    client_class: Any = client.__class__
    session: AnySession | None = client_class._get_bound_session(client)
    return session


def bound_session(client: AnyClient) -> AnySession | None:
    """Return the handler's session, or outside a handler the one from `ClientSession.bind`."""
    transaction = current_transaction.get()
    session = None if transaction is None else transaction.session_for(client)
    return session or ambient_session(client)


def attach_transaction(session: AnySession, transaction: AmbientTransaction) -> None:
    """Mark a session as that of a handler's transaction."""
    session.handler_transaction = transaction  # type: ignore[union-attr]  # our own attribute


def transaction_of(session: AnySession | None) -> StatementExecutor | None:
    """Return the handler's transaction that a session belongs to, if any."""
    return getattr(session, "handler_transaction", None)


def run_outside_transaction(steps: Steps[Any], client: AnyClient) -> Any:
    """Run steps with no transaction or bound session; the async client returns an awaitable."""
    if is_async(client):
        return _run_outside_async(steps)
    # A copy, because an exception from a signal handler could leave the original changed.
    context = copy_context()
    context.run(current_transaction.set, None)
    context.run(sync_session._SESSION.set, None)
    try:
        return context.run(run, steps)
    except Exception as exc:
        shorten(exc)  # the handler may catch it and log it
        raise


async def _run_outside_async(steps: Steps[Any]) -> Any:
    token = current_transaction.set(None)
    session_token = async_session._SESSION.set(None)
    try:
        return await run_async(steps)
    except Exception as exc:
        shorten(exc)
        raise
    finally:
        async_session._SESSION.reset(session_token)
        current_transaction.reset(token)
