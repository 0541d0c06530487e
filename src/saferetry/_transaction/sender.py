"""Sends a transaction's statements and its commit, with retries.

The server aborts a transaction at every error, even one that the handler expects, such as a
duplicate key. The next statement then starts a new transaction and replays the earlier ones. The
handler continues as it would without a transaction, and runs again only if a reply has changed.
"""

from __future__ import annotations

import time
from itertools import count
from typing import Any

from pymongo.errors import BulkWriteError, NetworkTimeout, OperationFailure, PyMongoError

from saferetry._driver.connection import Connection
from saferetry._driver.operation import CODEC_ERRORS, TRANSACTION_ENDS, Operation
from saferetry._driver.session import CommandObserver, mark_dirty, observe, restart_transaction
from saferetry._driver.timeouts import remaining_timeout
from saferetry._driver.types import AnySession, Command, Document
from saferetry._error_codes import (
    TRANSACTION_LIMITS,
    UNKNOWN_COMMIT_LABEL,
    Code,
    code_of,
    is_transient,
)
from saferetry._retry import reaper
from saferetry._retry.max_time import MAX_TIME_RATIO, has_single_reply
from saferetry._steps import Sleep, Steps, backoff
from saferetry._transaction.base import HANDLER_HAS_ENDED
from saferetry._transaction.budget import RetryBudget
from saferetry._transaction.replay import StatementLog
from saferetry._transaction.state import Lifecycle
from saferetry.errors import RefusedInRecordError

_REAP_AFTER = 1.0  # seconds for which a statement is blocked before it runs the reaper
_WRITE_COMMANDS = ("insert", "update", "delete", "findAndModify")


class StatementSender(CommandObserver):
    """The commands of one transaction. The caller sends one statement at a time.

    Attributes:
        last_error: the error that caused the latest replay.
    """

    def __init__(
        self,
        session: AnySession,
        digest: str,
        log: StatementLog,
        lifecycle: Lifecycle,
        budget: RetryBudget,
    ) -> None:
        self.last_error: BaseException | None = None
        self._session = session
        self._comment = digest
        self._tag = reaper.transaction_tag(digest)
        self._log = log
        self._lifecycle = lifecycle
        self._budget = budget
        self._socket_timeout = session.client.options.pool_options.socket_timeout
        self._max_time_ms = int(MAX_TIME_RATIO * (self._socket_timeout or 0) * 1000)
        self._has_users_max_time = False
        self._last_sent = time.monotonic()
        self._last_connection: Connection | None = None
        observe(session, self)

    @property
    def may_be_reaped(self) -> bool:
        """Whether another client may be about to kill this session."""
        return reaper.may_be_reaped(self._last_sent, self._last_connection)

    def send(self, operation: Operation) -> Steps[Any]:
        """Send a statement and return its result, retrying transient errors within the budget."""
        started = time.monotonic()
        self._budget.extend()
        for attempt in count(1):
            try:
                with self._budget.statement_timeout(self._socket_timeout):
                    yield from self._replay_if_needed()
                    result = yield from self._log.send(operation)
            except CODEC_ERRORS as exc:
                if self._log.was_sent(operation, exc):
                    self._log.append(operation)
                    self._log.can_replay = False
                raise
            except BaseException as exc:
                self.schedule_replay(exc)
                if not self._should_resend(operation, exc):
                    raise
                if isinstance(exc, BulkWriteError) and not is_transient(exc):
                    continue  # at once, without the rejected member
            else:
                self._log.append(operation)
                return result
            if time.monotonic() - started > _REAP_AFTER:
                yield from reaper.reap_abandoned(self._session.client, self._tag)
            yield Sleep(backoff(attempt))

    def commit(self) -> Steps[None]:
        """Commit, resending the commit or replaying the transaction as the error demands."""
        for attempt in count(1):
            try:
                yield from self._replay_if_needed()
                yield self._session.commit_transaction
            except PyMongoError as exc:
                if not is_transient(exc):
                    raise
                if not exc.has_error_label(UNKNOWN_COMMIT_LABEL):
                    # If it did commit after all, the replay collides with its own record.
                    self.schedule_replay(exc)
                    if not self._log.can_replay:
                        raise
                if not self._budget.remaining:
                    raise
            else:
                return
            yield Sleep(backoff(attempt))

    def schedule_replay(self, error: BaseException) -> None:
        """Make the next statement or the commit restart the transaction."""
        self._log.needs_replay = True
        self.last_error = error

    def is_permanent(self, exc: BaseException) -> bool:
        """Return whether the latest command would get this error again."""
        # Atlas has one code for failed authentication, which is transient, and for rejected
        # commands. Only the latter arrives as the reply to a command of this session.
        is_from_handshake = code_of(exc) != self._log.last_reply.get("code")
        return not is_transient(exc, has_authenticated=is_from_handshake)

    def on_command(self, command: Command, connection: Connection, *, is_retryable: bool) -> None:  # noqa: ARG002
        """Tag a command with the call's digest, log it, and inject `maxTimeMS`."""
        if self.may_be_reaped:
            mark_dirty(self._session)
        self._last_sent = time.monotonic()
        self._last_connection = connection
        name = next(iter(command))
        if name in TRANSACTION_ENDS:
            return
        if "startTransaction" in command:
            command["readConcern"]["afterClusterTime"] = self._tag
        command.setdefault("comment", self._comment)
        if self._max_time_ms and command.get("maxTimeMS") == self._max_time_ms:
            del command["maxTimeMS"]  # ours: the driver reuses the command document of an insert
        self._has_users_max_time = "maxTimeMS" in command
        self._log.on_command(command)
        needs_limit = self._max_time_ms and not self._budget.timeouts
        if needs_limit and (name in _WRITE_COMMANDS or has_single_reply(command, name)):
            command.setdefault("maxTimeMS", self._max_time_ms)

    def on_reply(self, reply: Document) -> None:
        """Log a reply."""
        self._log.on_reply(reply)

    def _replay_if_needed(self) -> Steps[None]:
        """Make sure that the server's transaction contains all statements so far."""
        while not self._lifecycle.has_ended:
            if not self._log.needs_replay:
                return
            self._log.needs_replay = False
            restart_transaction(self._session)
            if not (yield from self._log.replay()):
                self._budget.extend()  # whoever changed the data is making progress
                error = self.last_error or OperationFailure(
                    "the data that the handler read has changed", Code.NO_SUCH_TRANSACTION.value
                )
                self._lifecycle.doom(error, retry=True)
                self._lifecycle.interrupt_if_doomed()
                self._log.clear()
        raise RefusedInRecordError(HANDLER_HAS_ENDED)

    def _should_resend(self, operation: Operation, exc: BaseException) -> bool:
        """Decide what follows a statement's error; doom the transaction if it cannot continue."""
        code = code_of(exc)
        hit_max_time = code == Code.MAX_TIME_MS_EXPIRED
        if isinstance(exc, NetworkTimeout) or (hit_max_time and not self._has_users_max_time):
            self._budget.timeouts += 1
        hit_users_timeout = (hit_max_time and self._has_users_max_time) or (
            isinstance(exc, PyMongoError) and exc.timeout and remaining_timeout() is not None
        )
        if hit_users_timeout or self.is_permanent(exc):
            if not self._log.can_replay or code in TRANSACTION_LIMITS:
                self._lifecycle.doom(exc, retry=False)
            elif isinstance(exc, BulkWriteError) and operation.bulk is not None:
                operation.bulk.exclude(exc.details["writeErrors"])
                return True
            return False
        if code == Code.WRITE_CONFLICT:
            self._budget.extend()  # whoever holds the document is making progress
        if not (self._log.can_replay and self._budget.remaining):
            self._lifecycle.doom(exc, retry=True)
        return self._lifecycle.abort_reason is None
