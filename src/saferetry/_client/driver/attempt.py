"""The driver's retry object, extended so that it can resend a command after it has given up."""

from collections.abc import Callable
from functools import cached_property
from typing import Any

from pymongo.asynchronous import mongo_client as async_client
from pymongo.errors import PyMongoError
from pymongo.synchronous import bulk as sync_bulk
from pymongo.synchronous import mongo_client as sync_client

from saferetry._base.steps import Steps
from saferetry._client.driver.backend import backend_of, is_async
from saferetry._client.driver.connection import Connection
from saferetry._client.driver.explicit_session import ExplicitSession
from saferetry._client.driver.operation import Operation
from saferetry._client.driver.resend import Answers, Resend, UnsafeResendError
from saferetry._client.driver.session import CommandObserver
from saferetry._client.driver.timeout_retries import TimeoutBackoff
from saferetry._client.driver.types import Address, AnySession, Command, Document

# The codes of the retryable reads and writes specifications. Errors of reads carry no label.
# They are read from a module that uses them, because PyMongo 4.21 has moved their definition.
RETRYABLE_CODES: frozenset[int] = sync_bulk._RETRYABLE_ERROR_CODES  # type: ignore[attr-defined]

# Runs before a write that may have been executed is sent again. Raises `UnsafeResendError`.
ResendGuard = Callable[[Resend], Steps[None]]


class DriverAttempt(TimeoutBackoff):
    """Mixin for PyMongo's `_ClientConnectionRetryable`; create one with `new_attempt`.

    Attributes:
        run: sends the operation. The first call includes the driver's own retry. Raises
            `UnsafeResendError` instead of any retry that the server might apply a second time.
        was_sent: reset before each server selection, for the observer to set. While it is false,
            an error comes from connecting or probing and says nothing about the operation.
        command: the latest command, for the observer to set.
        executions: how many sends of that command may have been executed, for the observer to set.
        routers: the mongos that may be executing one of its commands, for the observer to set;
            see `Resend.earlier_routers`.
        is_probing: whether the session's commands are probes and not the operation's own.
    """

    run: Callable[[], Any]
    was_sent = False
    command: Document
    executions = 0
    is_probing = False
    _had_txn_number = False

    # The driver's attributes.
    _session: Any
    _bulk: Any
    _func: Any
    _is_read: bool
    _retryable: bool

    def __init__(
        self, operation: Operation, observer: CommandObserver, make_safe: ResendGuard
    ) -> None:
        super().__init__(operation.client, **operation._arguments)  # type: ignore[call-arg]  # mixin
        self._session.observer = observer
        self._wrapped_operation = operation
        self._make_safe = make_safe
        self.routers: dict[Address, bool] = {}
        self._send = self._func
        self._needs_txn_number = self._retryable
        if not self._is_read:
            self._func = self._send_write

    @property
    def previous_error(self) -> PyMongoError | None:
        """The error that caused the latest retry. The error of that retry may hide it."""
        return self._last_error

    def select_server(self) -> Any:
        """Wait until a suitable server is known; the async client returns an awaitable."""
        self.was_sent = False
        return super().select_server()

    def prepare_resend(self, error: PyMongoError) -> None:
        """Make the next `run` a single attempt at the same command, with the same `txnNumber`."""
        self._retryable = self._is_read  # for a retryable write, `run` takes a new txnNumber
        self._retrying = True
        # The driver would raise the last error again instead of retrying a write on a standalone.
        # Without a `txnNumber`, the retry loop comes here only if the write has never been sent.
        self._always_retryable = not (self._is_read or self._had_txn_number)
        if self._bulk is not None:
            self._bulk.retrying = True
        self._attempt_number = 1
        self._last_error = error

    def make_retryable(self, command: Command) -> None:
        """Give a `txnNumber` to the first command of a write that the driver would not retry."""
        self._session._start_retryable_write()
        command["txnNumber"] = self._session._server_session.transaction_id
        self._retryable = self._needs_txn_number = self._had_txn_number = True

    def resend_on(self, connection: Connection) -> Resend:
        """Return the latest command, as it would be sent again on a connection."""
        operation = self._wrapped_operation
        return Resend(operation, self.command, connection._raw, self.routers, self._answers)

    def close(self) -> None:
        """Break the reference cycles, which would keep a cursor and its session alive."""
        self._session.observer = None
        self._func = None
        self.pause = None
        del self._make_safe
        self._last_error = None

    @cached_property
    def _answers(self) -> Answers:
        return {}

    def _get_server(self) -> Any:
        self.was_sent = False
        return super()._get_server()

    def _send_write(self, session: AnySession, conn: Any, is_retryable: bool) -> Any:  # noqa: FBT001
        # PyMongo 4.9 to 4.21 omits the txnNumber while another thread's error has the server
        # marked unknown, because it consults the server description and not the connection.
        # With `_always_retryable` it checks neither, and would send a txnNumber to a standalone.
        if not is_retryable or self._always_retryable:
            is_retryable = self._had_txn_number or (
                self._needs_txn_number and Connection(conn).supports_retryable_writes
            )
        self._retryable = is_retryable
        self._had_txn_number = is_retryable
        if is_retryable and self._last_error is not None:
            self._check_txn_number()
        if is_retryable and self.executions:
            return backend_of(self._client).run(self._resend(session, conn))
        return self._send(session, conn, is_retryable)

    def _resend(self, session: AnySession, conn: Any) -> Steps[Any]:
        resend = self.resend_on(Connection(conn))
        self.is_probing = True
        try:
            yield from self._make_safe(resend)
        finally:
            self.is_probing = False
        self._check_txn_number()
        return (yield lambda: self._send(session, conn, True))

    def _check_txn_number(self) -> None:
        """Rule out a retry under another write's number, which would repeat or lose this one."""
        if isinstance(self._session, ExplicitSession) and not self._session.has_callers_txn_number:
            raise UnsafeResendError("another thread or task has used its session meanwhile")


def _mixed_into(base: type) -> type[DriverAttempt]:
    return type("DriverAttempt", (DriverAttempt, base), {})


_SyncAttempt = _mixed_into(sync_client._ClientConnectionRetryable)
_AsyncAttempt = _mixed_into(async_client._ClientConnectionRetryable)


def new_attempt(
    operation: Operation, observer: CommandObserver, make_safe: ResendGuard
) -> DriverAttempt:
    """Prepare an operation outside a transaction, and show its commands to the observer."""
    attempt_class = _AsyncAttempt if is_async(operation.client) else _SyncAttempt
    return attempt_class(operation, observer, make_safe)
