"""Sessions that show each command and reply to an observer, and the pools that they come from.

The server sessions of handlers are kept apart from those of all other operations. Another process
can reap a transaction that has already ended, above all one that a mongos still lists. That
interrupts the session's next user. A handler replays its transaction, but a plain write would fail.
"""

from contextlib import suppress
from functools import cache
from typing import Any, Protocol

from bson.raw_bson import RawBSONDocument
from pymongo.asynchronous import client_session as async_session
from pymongo.asynchronous import mongo_client as async_client
from pymongo.client_session import SessionOptions  # type: ignore[attr-defined]  # public
from pymongo.errors import AutoReconnect
from pymongo.synchronous import client_session as sync_session
from pymongo.synchronous import mongo_client as sync_client

from saferetry._client.driver.backend import is_async
from saferetry._client.driver.bypass import check_unobserved_write
from saferetry._client.driver.connection import Connection
from saferetry._client.driver.types import AnyClient, AnySession, Command, Document


class CommandObserver(Protocol):
    """Sees the traffic of one session."""

    def on_command(self, command: Command, connection: Connection, *, is_retryable: bool) -> None:
        """Inspect or change a command before it is encoded; an exception keeps it from being sent.

        Args:
            command: the command. The operations of a bulk write are not in it.
            connection: where it will be sent.
            is_retryable: whether it is a retryable write, and so has a `txnNumber` of its own.
        """

    def on_reply(self, reply: Document) -> None:
        """Inspect a reply, including an error reply."""

    def on_no_server(self, exc: Exception, started: float) -> None:
        """Note that a command has been waiting for a server since this monotonic time."""


def _options_class_for(options: Document) -> Any:
    """Return the `SessionOptions` that accept these. PyMongo 4.17 has classes for each API."""
    module: Any = async_session
    is_async_class = type(options.get("default_transaction_options")) is module.TransactionOptions
    return module.SessionOptions if is_async_class else SessionOptions


def _observable(base: Any, client_module: Any) -> Any:
    """Derive the observable session class from the driver's sync or async session class."""
    placeholder_class = client_module._EmptyServerSession

    class Session(base):  # type: ignore[misc]  # the base class varies
        observer: CommandObserver | None = None
        is_for_handler = False
        has_seen_command = False
        _server_session: Any

        @classmethod
        def with_placeholder(cls, client: AnyClient, options: Document, *, implicit: bool) -> Any:
            """Create a session the way the driver creates its own."""
            options_class = SessionOptions if implicit else _options_class_for(options)
            return cls(client, placeholder_class(), options_class(**options), implicit)

        def _apply_to(
            self,
            command: Command,
            is_retryable: bool,  # noqa: FBT001 - the driver's signature
            read_preference: Any,
            conn: Any,
        ) -> None:
            self.has_seen_command = True
            if is_retryable and self.observer is None:
                check_unobserved_write(self._client, command)
            needs_sessions = is_retryable or not self._implicit
            if self.observer is not None and needs_sessions and not conn.supports_sessions:
                # The driver would raise a permanent "sessions are not supported".
                raise AutoReconnect("this member is no longer primary and not yet secondary")
            # With automatic encryption, a bulk command comes here again once it has been encoded,
            # and is then called not retryable although it has its `txnNumber`.
            was_observed = type(command.get("lsid")) is RawBSONDocument
            super()._apply_to(command, is_retryable, read_preference, conn)
            if self.observer is not None and not was_observed:
                self.observer.on_command(command, Connection(conn), is_retryable=is_retryable)

        def _materialize(self, logical_session_timeout_minutes: int | None = None) -> None:
            # At first use the driver swaps its placeholder for a pooled server session, which
            # drops the dirty flag.
            before = self._server_session
            if self.is_for_handler and isinstance(before, placeholder_class):
                self._server_session = take_handler_session(
                    self._client, before, logical_session_timeout_minutes
                )
            super()._materialize(logical_session_timeout_minutes)
            if before is not self._server_session and before.dirty:
                self._server_session.mark_dirty()

        def _process_response(self, reply: Document) -> None:
            super()._process_response(reply)
            if self.observer is not None:
                self.observer.on_reply(reply)

    return Session


SyncSession = _observable(sync_session.ClientSession, sync_client)
AsyncSession = _observable(async_session.AsyncClientSession, async_client)


def new_session(client: AnyClient, options: Document, *, implicit: bool) -> AnySession:
    """Create an observable session for one operation, or for a handler's transaction.

    The session is built by the driver's constructor. Bypassing that would be faster, but would skip
    state on which the driver relies.
    """
    session_class = AsyncSession if is_async(client) else SyncSession
    session: AnySession = session_class.with_placeholder(client, options, implicit=implicit)
    session.is_for_handler = not implicit  # type: ignore[union-attr]  # see `_observable`
    return session


def observe(session: AnySession, observer: CommandObserver | None) -> None:
    """Set or remove the observer of a session that a saferetry client has started."""
    session.observer = observer  # type: ignore[union-attr]  # see `_observable`


def mark_dirty(session: AnySession) -> None:
    """Keep a session out of the driver's pool, even if it has sent nothing yet.

    A command or `killSessions` that is still in flight would otherwise hit the session's next
    user. A session that has ended is left alone.
    """
    if not session.has_ended:
        session._server_session.mark_dirty()


def mark_unfinished(session: AnySession) -> None:
    """Note that the server may still be running a session's latest retryable write.

    The note holds until the session's next retryable write or transaction, which waits for it.
    """
    if not session.has_ended:
        server_session: Any = session._server_session
        server_session.unfinished_txn_number = server_session.transaction_id


def is_unfinished(session: AnySession) -> bool:
    """Return whether a retryable write in a session may have to wait for a cancelled one."""
    return _has_unfinished_write(session._server_session)


def _has_unfinished_write(server_session: Any) -> bool:
    txn_number = getattr(server_session, "unfinished_txn_number", None)
    return txn_number is not None and txn_number == server_session.transaction_id


@cache
def _split_pool(base: Any) -> type:
    class SessionPool(base):  # type: ignore[misc]  # the base class varies
        for_handlers: Any

        def return_server_session(self, server_session: object) -> None:
            pool = self.for_handlers if hasattr(server_session, "is_for_handlers") else self
            base.return_server_session(pool, server_session)

        def reset(self) -> None:
            super().reset()
            self.for_handlers.reset()

        def pop_all(self) -> list[object]:
            return [*super().pop_all(), *self.for_handlers.pop_all()]

    return SessionPool


def split_session_pool(client: Any) -> None:
    """Adapt a client that has just created its topology, which it does again after a fork."""
    pool = client._topology._session_pool
    pool.for_handlers = pool.__class__()
    pool.__class__ = _split_pool(pool.__class__)


def reject_sessions_of(inherited_pool: Any, client: Any) -> None:
    """Keep a parent's sessions out of a child's new pool, when an inherited cursor returns one."""
    pool = client._topology._session_pool
    pool.generation = pool.for_handlers.generation = inherited_pool.generation + 1


def take_handler_session(client: Any, placeholder: Any, timeout_minutes: int | None) -> object:
    """Return the server session that replaces the placeholder of a handler's session."""
    pool = _pool_for_handler(client._topology._session_pool)
    server_session = pool.get_server_session(timeout_minutes)
    server_session.is_for_handlers = True
    if placeholder.started_retryable_write:
        server_session.inc_transaction_id()
    return server_session


def _pool_for_handler(pool: Any) -> Any:
    """Return the handlers' pool, unless the next session of the other one has a cancelled write.

    Like a transaction of PyMongo's, the handler then takes that session. The server runs it after
    the write, which therefore cannot overwrite what the handler commits.
    """
    with suppress(IndexError):  # another thread can empty the pool at any time
        if _has_unfinished_write(pool[0]):
            return pool
    return pool.for_handlers
