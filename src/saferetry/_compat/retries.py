"""The client's retries within a record, and the cancellation of writes that it has given up."""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from functools import partial
from typing import Any, NamedTuple

from pymongo.errors import PyMongoError

from saferetry._base.deadline import Deadline, time_left
from saferetry._base.error_codes import classify
from saferetry._base.steps import Steps, run
from saferetry._compat.records import Record
from saferetry._compat.settings import settings_of
from saferetry._driver.admin import admin_command
from saferetry._driver.attempt import DriverAttempt
from saferetry._driver.backend import is_async
from saferetry._driver.connection import Connection
from saferetry._driver.operation import WRITE_COMMANDS, Operation
from saferetry._driver.session import mark_dirty
from saferetry._driver.timeouts import independent_timeout
from saferetry._driver.types import AnyClient, AnySession, Command, Document
from saferetry._retry.client_state import ClientState
from saferetry._retry.deadlines.operation_budget import OperationBudget
from saferetry._retry.loop import RetryLoop
from saferetry._retry.sends import SendHistory

_CANCEL_TIMEOUT = 1.0  # seconds

_log = logging.getLogger("saferetry")


class SentWrite(NamedTuple):
    """A write that the server may be working on."""

    record: Record
    client: AnyClient
    session_id: Document
    thread_id: int

    def cancel(self) -> Steps[None]:
        """Stop it on the server. Its session must be dirty, so that nothing else is hit."""
        timeout = independent_timeout(_CANCEL_TIMEOUT, at_least=_CANCEL_TIMEOUT)
        try:
            with Deadline(_CANCEL_TIMEOUT), timeout:
                yield from admin_command(self.client, {"killSessions": [self.session_id]})
        except PyMongoError as exc:
            _log.warning("a write was not cancelled and may still apply: %s", type(exc).__name__)


_in_flight: dict[AnySession, SentWrite] = {}
_lock = threading.RLock()  # keeps a session from returning to the pool before it is marked dirty


def cancel_lost_writes(*, can_await: bool) -> Steps[None]:
    """Cancel the running writes of lost partitions; an async client's only in its event loop."""
    with _lock:
        lost = {session: write for session, write in _in_flight.items() if write.record.is_lost}
        for session in lost:
            mark_dirty(session)
    for write in lost.values():
        if is_async(write.client):
            if can_await and write.thread_id == threading.get_ident():
                yield from write.cancel()
        elif can_await:
            yield partial(asyncio.to_thread, run, write.cancel())
        else:
            yield from write.cancel()


class RecordRetryLoop(RetryLoop):
    """Retries only while the record has time and holds its partition."""

    def __init__(
        self, operation: Operation, session: AnySession, state: ClientState, record: Record
    ) -> None:
        sends = _RecordSendHistory(operation, session, state, record)
        super().__init__(operation, session, state, sends)
        self._record = record

    def run(self) -> Steps[Any]:
        """Run the operation, and cancel a write that ends without the server's answer."""
        try:
            return (yield from super().run())
        except GeneratorExit:
            raise
        except BaseException as exc:
            is_answer = isinstance(exc, PyMongoError) and not classify(exc).is_infrastructure
            if not is_answer and (write := _in_flight.get(self._session)):
                mark_dirty(self._session)
                yield from write.cancel()
            if isinstance(exc, PyMongoError):
                self._record.check_held()
            raise
        finally:
            with _lock:
                _in_flight.pop(self._session, None)


class _RecordSendHistory(SendHistory):
    """Keeps track of a record's writes, so that they can be cancelled."""

    def __init__(
        self, operation: Operation, session: AnySession, state: ClientState, record: Record
    ) -> None:
        super().__init__(operation, state)
        self.budget = _RecordBudget(operation, self.attempt, state, record)
        self._session = session
        self._record = record
        self._settings = settings_of(operation.client)

    def on_command(self, command: Command, connection: Connection, *, is_retryable: bool) -> None:
        """Note a write's session, and refuse to send it for a partition that was lost."""
        super().on_command(command, connection, is_retryable=is_retryable)
        operation = self.operation
        if operation.name not in WRITE_COMMANDS:
            return
        # Killing the application's own session would also close its cursors.
        if self._settings.cancel and not operation.has_explicit_session and "lsid" in command:
            write = SentWrite(
                self._record, operation.client, command["lsid"], threading.get_ident()
            )
            with _lock:
                _in_flight[self._session] = write
        self._record.check_held()


class _RecordBudget(OperationBudget):
    """Ends with the record's time."""

    def __init__(
        self, operation: Operation, attempt: DriverAttempt, state: ClientState, record: Record
    ) -> None:
        super().__init__(operation, attempt, state)
        self._record = record
        self._settings = settings_of(operation.client)

    @property
    def remaining(self) -> float:
        """The seconds within which another attempt may start."""
        # In 0.1, each attempt could wait for a server anew.
        settings = self._settings
        window = min(settings.max_attempts * self._seconds, settings.retry_ms / 1000)
        ends = max(self._ends, self.started + window)
        return min(ends - time.monotonic(), time_left(), self._record.remaining())

    def allow_whole_time(self) -> None:
        """Add nothing, because the record has a time of its own."""
