"""Sends a transaction's statements, with retries.

The server aborts a transaction at every error, even one that the handler expects, such as a
duplicate key. The next statement then starts a new transaction and replays the earlier ones. The
handler continues as it would without a transaction, and runs again only if a reply has changed.
"""

import logging
import math
from contextlib import suppress
from functools import cached_property, partial
from itertools import count
from typing import Any, cast

from pymongo.errors import (
    BulkWriteError,
    NetworkTimeout,
    NotPrimaryError,
    OperationFailure,
    PyMongoError,
    WriteConcernError,
)

from saferetry._base import backoff, clock
from saferetry._base.deadline import bounded_sleep, time_left
from saferetry._base.error_codes import (
    AUTHENTICATION_CODES,
    TRANSACTION_LIMITS,
    Code,
    Fault,
    classify,
    code_of,
    error_name,
    is_cache_overflow,
    is_error_reply,
)
from saferetry._base.steps import Sleep, Steps, current_caller
from saferetry._base.tracebacks import clear_drivers_frames
from saferetry._client.driver.backend import is_async
from saferetry._client.driver.binding import transaction_of
from saferetry._client.driver.bypass import refuse
from saferetry._client.driver.connection import Connection
from saferetry._client.driver.operation import (
    CODEC_ERRORS,
    TRANSACTION_ENDS,
    WRITE_COMMANDS,
    Operation,
)
from saferetry._client.driver.outside import targets_of
from saferetry._client.driver.session import CommandObserver, observe
from saferetry._client.driver.timeouts import independent_timeout, is_under_applications_timeout
from saferetry._client.driver.topology import may_be_sharded
from saferetry._client.driver.types import AnySession, Command, Document
from saferetry._client.driver.waits import configured_socket_timeout
from saferetry._client.retry import reaper
from saferetry._client.retry.client_state import new_paced_call
from saferetry._client.retry.max_time import TimeLimit, has_single_reply
from saferetry._client.retry.pacing import PacedCall
from saferetry._client.retry.reaper import TransactionTag
from saferetry._client.retry.retry_log import CallLabel
from saferetry._engine.transaction.base import HANDLER_HAS_ENDED
from saferetry._engine.transaction.budget import RetryBudget
from saferetry._engine.transaction.busy_wait import WATCH_AFTER, BusyWaitWatch
from saferetry._engine.transaction.cleanup import SessionCleanup
from saferetry._engine.transaction.contention import QueuedWriteError, WrittenDocuments
from saferetry._engine.transaction.durability import majority_wait, wait_until_durable
from saferetry._engine.transaction.queues import QUEUES, Documents
from saferetry._engine.transaction.replay.cursors import ServerCursors
from saferetry._engine.transaction.replay.log import StatementLog
from saferetry._engine.transaction.replay.rejections import RejectionGuard
from saferetry._engine.transaction.replay.search import RejectionSearch, unique_indexes
from saferetry._engine.transaction.state import Lifecycle, State
from saferetry.errors import TransactionUsageError

_STALL = 0.1  # seconds; a time limit that expires in a shorter statement was used up elsewhere
_REAP_AFTER = 1.0  # seconds for which a statement is blocked before it runs the reaper
_SEARCH_AFTER = 3  # rejected operations, each of which has cost a run of the whole bulk write

_log = logging.getLogger("saferetry")


class StatementSender(CommandObserver):
    """The commands of one transaction. The caller sends one statement at a time.

    Attributes:
        last_error: the error that caused the latest replay.
        transactions: how many it has started on the server, including replays.
    """

    def __init__(
        self,
        session: AnySession,
        label: CallLabel,
        log: StatementLog,
        lifecycle: Lifecycle,
        budget: RetryBudget,
    ) -> None:
        self.last_error: BaseException | None = None
        self.transactions = 0
        self._session = session
        self._label = label
        self._comment = str(label)
        self._tag = TransactionTag.for_call(label.app, label.digest)
        self._log = log
        self._lifecycle = lifecycle
        self._budget = budget
        self._history = budget.history
        budget.log.label = label
        self._limit = TimeLimit(configured_socket_timeout(session.client.options))
        self._is_restarted = False  # whether the pending replay already has its new transaction
        self._cleanup = SessionCleanup(session, partial(_can_commit, lifecycle, budget))
        self._rejections = RejectionGuard(session.client)
        self._written = WrittenDocuments()
        self._senders: set[object] = set()  # the threads or tasks whose commands are expected
        self._cursors = ServerCursors(session.client)
        self._backoff_ended_at = -math.inf
        self._search: RejectionSearch | None = None  # for the bulk write in flight
        self._began_at = clock.monotonic()
        self._watched_from = self._began_at + WATCH_AFTER
        observe(session, self)

    @cached_property
    def _busy_wait(self) -> BusyWaitWatch:
        return BusyWaitWatch(self._label, self._log)

    @cached_property
    def _pace(self) -> PacedCall:
        return new_paced_call(self._session.client)

    def send(self, operation: Operation) -> Steps[Any]:
        """Send a statement and return its result, retrying transient errors within the budget."""
        self._budget.end_own_time()
        started = clock.monotonic()
        try:
            return (yield from self._expecting_commands(self._send(operation)))
        except (PyMongoError, *CODEC_ERRORS):
            raise
        except BaseException as exc:  # a cancellation, or the exception of a signal handler
            if clock.monotonic() - started > max(_STALL, started - self._began_at):
                self._history.stall_ended_by = type(exc)
            raise
        finally:
            self._budget.begin_own_time()

    def _expecting_commands(self, steps: Steps[Any]) -> Steps[Any]:
        """Run steps during which this thread or task may send statements."""
        caller = current_caller()
        self._senders.add(caller)
        try:
            return (yield from steps)
        finally:
            self._senders.discard(caller)

    def _send(self, operation: Operation) -> Steps[Any]:
        if documents := self._budget.contention.awaited_by_rerun:
            self._budget.on_backoff()
            yield from self._take_turn(documents)  # so that what it reads stays as it is
        started = clock.monotonic()
        self._budget.extend()
        self._search = None
        for attempt in count(1):
            try:
                steps = self._send_and_confirm(operation)
                result = (
                    yield from self._with_longer_wait(steps) if self._history.timeouts else steps
                )
            except CODEC_ERRORS as exc:
                self._on_codec_error(operation, exc)
                raise
            except BaseException as exc:
                self.schedule_replay(exc)
                self._budget.log.namespace = operation.target
                if isinstance(exc, OperationFailure) and not classify(exc).is_infrastructure:
                    self._budget.contention.on_answer(self._written)
                if not self._should_resend(operation, exc):
                    self.resume_paced_calls(attempt, exc)
                    raise
                # A bulk write is resent at once without its rejected operation.
                if classify(exc, has_authenticated=True).may_pass:
                    yield from self.back_off(exc, attempt, started)
                    if not time_left() or self._budget.is_cancelled:
                        self._lifecycle.doom(exc, retry=True)
                        raise
            else:
                self._log.append(operation)
                if started > self._watched_from:
                    self._busy_wait.on_statement(operation)
                if QUEUES.by_document:
                    self._budget.contention.on_answer(self._written)
                self.resume_paced_calls(attempt)
                return result

    def _on_codec_error(self, operation: Operation, exc: Exception) -> None:
        if self._log.was_sent(operation, exc):
            self._log.append(operation)
            self._log.can_replay = False
        else:
            self._cleanup.on_unencodable()

    def resume_paced_calls(self, attempts: int, error: BaseException | None = None) -> None:
        """Let other calls retry if a command was retried, and has now got a final answer."""
        if attempts == 1:
            return
        if error is None or (is_error_reply(error) and not classify(error).may_pass):
            self._pace.resume_others()

    def _with_longer_wait(self, steps: Steps[Any]) -> Steps[Any]:
        """Run steps with a longer socket wait, and so with a higher `maxTimeMS`."""
        self._limit.lengthen_for_statement(self._budget.remaining, timeouts=self._history.timeouts)
        try:
            return (yield from self._limit.wait_longer(steps))
        finally:
            self._limit.longer_wait = 0.0

    def _send_and_confirm(self, operation: Operation) -> Steps[Any]:
        """Send a statement; through mongos, repeat a rejected write once its cause is durable."""
        yield from self._start_search(operation)
        if self._search is None or self._search.is_complete:
            yield from self._replay_if_needed()
        try:
            return (yield from self._send_once(operation))
        except OperationFailure as exc:
            may_repeat = self._rejections.is_sharded and self._log.can_replay
            if not may_repeat or operation.is_read or classify(exc).is_infrastructure:
                raise
            self.schedule_replay(exc)
        yield from self.suspend()
        with independent_timeout(self._budget.seconds, at_least=0.001):
            yield from wait_until_durable(self._session.client, targets_of(operation))
        return (yield from self._send_once(operation))

    def _send_once(self, operation: Operation) -> Steps[Any]:
        """Send a statement, unless a search first finds another of its operations rejected."""
        search = self._search
        while search is not None and not search.is_complete:
            if not (yield from self._begin_anew()):
                break
            try:
                is_conclusive = yield from self._log.try_out(operation, search.chunk())
            except BulkWriteError:
                search.on_rejected()
                raise
            if is_conclusive:
                search.on_accepted()
                self._budget.extend()
            else:
                search.give_up()
        yield from self._replay_if_needed()
        return (yield from self._log.send(operation))

    def _start_search(self, operation: Operation) -> Steps[None]:
        """Begin to look for a bulk write's rejected operations in chunks, if it has several."""
        bulk = operation.bulk
        if bulk is None or bulk.is_ordered or bulk.excluded_count < _SEARCH_AFTER:
            return
        if self._search is not None:
            return
        self._search = RejectionSearch({}, {})
        client = self._session.client
        writes = self._log.writes_up_to(operation)
        if writes is None or client.options.auto_encryption_opts:
            return
        yield from self.suspend()  # frees a pinned connection for the lookup
        with suppress(PyMongoError):  # the search only saves time
            indexes = yield from unique_indexes(client, operation.namespaces)
            self._search = RejectionSearch(writes, indexes)

    def prepare_commit(self) -> Steps[None]:
        """Replay if necessary, and raise `AttemptAborted` if what the handler saw may be gone."""
        steps = self._expecting_commands(self._replay_if_needed())
        yield from self._with_longer_wait(steps) if self._history.timeouts else steps
        if self._rejections.may_be_rolled_back:
            self._rerun_handler()

    def confirm_reads(self) -> Steps[None]:
        """Through mongos, raise `AttemptAborted` unless what the statements saw is durable.

        No transaction survives a failover. If all its shards still have this one after they have
        waited for the majority, nothing that it saw has been rolled back, nor can be. Where that
        proof is missing, the replies must recur in a replay after the wait.
        """
        client = self._session.client
        if client.options.load_balanced:  # the wait needs the connection that may be pinned
            yield from self.suspend()
        was_open = not self._log.needs_replay
        with majority_wait(client):
            yield from wait_until_durable(client, self._log.collections(only_written=False))
            self._log.needs_replay = True
            if was_open and (yield from self._cleanup.abort_if_intact()):
                return
        # Replies that never recur, such as the server's time, may cause only one rerun.
        if was_open or not self._history.changed_replays:
            yield from self._replay_to_confirm()

    def _replay_to_confirm(self) -> Steps[None]:
        """Replay, and let the handler run again if the login of a new connection is rejected.

        The handler's statements have proved the credentials. The wait for the majority needs no
        such rule, because the client's retry loop has already repeated its logins.
        """
        try:
            yield from self._expecting_commands(self._replay_if_needed())
        except OperationFailure as exc:
            if exc.code not in AUTHENTICATION_CODES or self.is_permanent(exc):
                raise
            self.schedule_replay(exc)
            self._lifecycle.doom(exc, retry=True)

    def back_off(self, exc: BaseException, attempt: int, started: float) -> Steps[None]:
        """Wait before a replay, and run the reaper if the first attempt was long ago.

        Args:
            exc: the transient error.
            attempt: the number of the attempt that failed.
            started: the monotonic time of the first attempt.
        """
        self._budget.on_backoff()
        if documents := self._documents_behind(exc):
            yield from self._wait_for_documents(documents, exc, attempt, started)
        else:
            yield from self._wait_for_server(exc, attempt, started)
        self._backoff_ended_at = clock.monotonic()

    def _wait_for_server(self, exc: BaseException, attempt: int, started: float) -> Steps[None]:
        """Back off after an error that is not a conflict at known documents."""
        yield from self._restart()  # frees a pinned connection, which the reaper may need
        self._is_restarted = True
        self._budget.log.on_retry(exc, attempt, started)
        # A login is expensive for the server, and the reaper would need another one.
        if classify(exc).is_overload or code_of(exc) in AUTHENTICATION_CODES:
            wait = bounded_sleep(backoff.OVERLOAD.after(attempt))
        else:
            yield from self.reap_if_blocked(started)
            wait = bounded_sleep(backoff.TRANSACTION.after(attempt))
        budget = self._budget
        # The server aborts a transaction when it rejects a statement, but not for a network error.
        is_unlocked = self._cleanup.is_clean or is_error_reply(exc)
        keeps_others_waiting = budget.contention.has_turn or not is_unlocked
        may_wait = attempt > 1 and not (keeps_others_waiting or isinstance(exc, NetworkTimeout))
        yield from self._pace.pause(
            wait, exc, budget.log.namespace, lambda: budget.remaining, may_wait=may_wait
        )

    def pause_before_commit(self, wait: Sleep, exc: PyMongoError, *, may_wait: bool) -> Steps[None]:
        """Wait before a commit is repeated, but for others only if its transaction has ended.

        A member that has stepped down has aborted it, and a write concern error follows a commit.
        Through mongos neither says anything about the other shards. Releasing the locks in order
        to wait would turn each commit into a replay or a rerun.
        """
        budget = self._budget
        is_conclusive = isinstance(exc, NotPrimaryError | WriteConcernError)
        has_ended = is_conclusive and not self._cleanup.is_through_mongos
        may_wait = may_wait and has_ended and not budget.contention.has_turn
        yield from self._pace.pause(wait, exc, "", lambda: budget.remaining, may_wait=may_wait)

    def _documents_behind(self, exc: BaseException) -> Documents:
        """Return the documents of the write that has met a conflict; none for any other error."""
        if isinstance(exc, QueuedWriteError):
            return exc.documents
        if code_of(exc) != Code.WRITE_CONFLICT or self._log.operation is None:
            return frozenset()
        return self._budget.contention.documents_of(self._log.operation, self._log.last_command)

    def _wait_for_documents(
        self, documents: Documents, exc: BaseException, attempt: int, started: float
    ) -> Steps[None]:
        """Take a turn without holding any lock. The call whose turn it is backs off instead."""
        yield from self._cleanup.restart(abort_first=True)
        self._is_restarted = True
        # A statement that arrives after the abort could block the calls that this one waits for.
        self._cleanup.disown()
        budget = self._budget
        tried_at = max(started, self._backoff_ended_at)
        budget.contention.on_try_in_vain(clock.monotonic() - tried_at)
        has_met_lock = not isinstance(exc, QueuedWriteError)
        if has_met_lock:
            budget.contention.on_conflict(documents)
        has_waited = yield from self._take_turn(documents)
        if has_waited or not has_met_lock or self._lifecycle.has_ended:
            return
        blocked_since = budget.contention.blocked_since(started)
        budget.log.on_retry(exc, attempt, blocked_since)
        yield from self.reap_if_blocked(blocked_since)
        yield from budget.contention.back_off(documents, blocked_since, budget)

    def _take_turn(self, documents: Documents) -> Steps[bool]:
        """Wait for the documents, and return whether that was necessary."""
        budget = self._budget
        client = self._session.client
        steps = budget.contention.take_turn(documents, budget, is_async=is_async(client))
        has_waited = yield from steps
        if self._lifecycle.has_ended:  # this task has outlived the call, which cannot release it
            budget.contention.release(budget)
        return has_waited

    def reap_if_blocked(self, started: float) -> Steps[None]:
        """Run the reaper if a command that was first sent at this monotonic time is overdue."""
        blocked_seconds = clock.monotonic() - started + self._history.blocked_before
        if blocked_seconds > min(_REAP_AFTER, time_left()):  # also within a short deadline
            yield from reaper.reap_abandoned(self._session.client, blocked_seconds, self._tag)

    def suspend(self) -> Steps[None]:
        """Give up the transaction's locks and connection until the next statement replays it."""
        self._log.needs_replay = True
        yield from self._cleanup.restart(abort_first=True)

    def release(self) -> Steps[None]:
        """End the session, and whatever it still has open on the server."""
        self._budget.contention.stop_waiting()  # a task of the handler may still be in a queue
        # Both hold commands, which are thus freed without the cycle collector.
        self._written = WrittenDocuments()
        vars(self).pop("_busy_wait", None)
        if self._lifecycle.state is State.COMMITTED and not self._session.in_transaction:
            self._cleanup.on_ended_everywhere()
        try:
            yield from self._cleanup.release()
        finally:
            if self._lifecycle.state is State.ABORTED:
                self._budget.contention.step_aside()
            self._cursors.close()
            self._log.free()
            self.last_error = None  # its traceback holds the statement

    def disown(self) -> None:
        """Let this process reap whatever the session has left open."""
        self._cleanup.disown()

    def doom_for_infrastructure(self, exc: BaseException) -> None:
        """Rule out the commit after an error that is neither transient nor the handler's fault."""
        _log.warning(
            "call %s cannot commit after an infrastructure error: %s",
            self._comment,
            error_name(exc),
        )
        self._lifecycle.doom(exc, retry=False)

    def schedule_replay(self, error: BaseException) -> None:
        """Make the next statement or the commit restart the transaction."""
        self._log.needs_replay = True
        self.last_error = error
        if classify(error, has_authenticated=True).may_pass:
            clear_drivers_frames(error)
        else:
            self._rejections.on_rejection()
            if isinstance(error, OperationFailure):
                self._cleanup.on_rejection()

    def is_permanent(self, exc: BaseException) -> bool:
        """Return whether the latest command would get this error again."""
        # Atlas has one code for failed authentication, which is transient, and for rejected
        # commands. Only the latter arrives as the reply to a command of this session.
        is_from_handshake = code_of(exc) != self._log.last_reply.get("code")
        return not classify(exc, has_authenticated=is_from_handshake).may_pass

    def on_command(self, command: Command, connection: Connection, *, is_retryable: bool) -> None:  # noqa: ARG002
        """Tag a command with the call's label, log it, and inject `maxTimeMS`."""
        history = self._history
        history.longest_transaction = max(history.longest_transaction, self._cleanup.seconds_open)
        if self.last_error is not None:
            self._pace.on_connection()
        name = next(iter(command))
        if name not in TRANSACTION_ENDS:
            self._refuse_if_unexpected(name)
            self._prepare_statement(command, name, connection)
        elif name == "commitTransaction" and connection.is_mongos:
            # The driver omits a read-only transaction's empty token, which another mongos demands.
            command.setdefault("recoveryToken", {})
        self._cleanup.on_command(name, connection, is_first="startTransaction" in command)

    def _refuse_if_unexpected(self, name: str) -> None:
        """Refuse a command that is no statement's. A replay would lose it."""
        if current_caller() not in self._senders:
            raise refuse(f"{name!r} past the statement log", transaction_of(self._session))

    def _prepare_statement(self, command: Command, name: str, connection: Connection) -> None:
        budget = self._budget
        operation = cast("Operation", self._log.operation)
        if "startTransaction" in command:
            self.transactions += 1
            self._rejections.on_transaction_start(connection)
            self._written = WrittenDocuments()
            # A handler that was reaped for being slow gets enough time in its next transaction.
            self._tag.allowance = int(2 * self._history.longest_transaction)
            command["readConcern"]["afterClusterTime"] = self._tag.encode()
        command.setdefault("comment", self._comment)
        self._limit.begin(command)
        self._log.on_command(command)
        self._cursors.on_command(command, connection)
        if name in WRITE_COMMANDS or has_single_reply(command, operation.name):
            self._limit.inject(command)
        if name in WRITE_COMMANDS and self._log.can_replay:
            if QUEUES.by_document:
                budget.contention.stop_if_queued(operation, command, self._written, budget)
            self._written.add(operation, self._log.last_command)

    def on_reply(self, reply: Document) -> None:
        """Log a reply."""
        self._cleanup.on_reply(reply)
        self._cursors.on_reply(reply)
        self._log.on_reply(reply)

    def on_no_server(self, exc: Exception, started: float) -> None:
        """Warn if the call is overdue."""
        self._budget.log.warn_if_overdue(exc, 0, started)

    def _replay_if_needed(self) -> Steps[None]:
        """Make sure that the server's transaction contains all statements so far."""
        while not self._lifecycle.has_ended:
            if not self._log.needs_replay:
                return
            if not (yield from self._begin_anew()):
                break
            self._log.needs_replay = False
            if not (yield from self._log.replay()):
                self._history.changed_replays += self._log.can_replay
                self._rerun_handler()
                self._log.clear()
        raise TransactionUsageError(HANDLER_HAS_ENDED)

    def _begin_anew(self) -> Steps[bool]:
        """Make the next command start a transaction; False if the attempt has ended meanwhile."""
        if not (self._is_restarted or self._lifecycle.has_ended):
            yield from self._restart()
        self._is_restarted = False
        return not self._lifecycle.has_ended

    def _rerun_handler(self) -> None:
        self._budget.extend_for_contention()
        error = self.last_error or OperationFailure(
            "the data that the handler read has changed", Code.NO_SUCH_TRANSACTION.value
        )
        self._lifecycle.doom(error, retry=True)
        self._lifecycle.interrupt_if_doomed()

    def _restart(self) -> Steps[None]:
        """Leave the current transaction, aborting it if a replay might not supersede it."""
        may_outlive_replay = self._log.is_empty or may_be_sharded(self._session.client)
        yield from self._cleanup.restart(abort_first=may_outlive_replay)

    def _should_resend(self, operation: Operation, exc: BaseException) -> bool:
        """Decide what follows a statement's error; doom the transaction if it cannot continue."""
        code = code_of(exc)
        hit_max_time = code == Code.MAX_TIME_MS_EXPIRED
        if isinstance(exc, NetworkTimeout) or (hit_max_time and not self._limit.is_applications):
            self._history.timeouts += 1
        hit_users_timeout = (hit_max_time and self._limit.is_applications) or (
            isinstance(exc, PyMongoError) and exc.timeout and is_under_applications_timeout()
        )
        is_final = self.is_permanent(exc) or classify(exc) is Fault.BACKPRESSURE
        if is_final and not hit_users_timeout and classify(exc).is_infrastructure:
            self.doom_for_infrastructure(exc)
            return False
        if is_final or hit_users_timeout:
            if not self._log.can_replay or code in TRANSACTION_LIMITS:
                self._lifecycle.doom(exc, retry=False)
            elif isinstance(exc, BulkWriteError) and (bulk := operation.bulk) is not None:
                if bulk.is_own:
                    return (
                        False  # one rejected record ends the attempt, so a replay would be in vain
                    )
                bulk.exclude(exc.details["writeErrors"])
                return True
            return False
        if is_cache_overflow(exc):
            self._budget.on_overflow()
        if code == Code.WRITE_CONFLICT:
            self._budget.extend_for_contention()
            if not self._log.can_replay:
                self._budget.contention.on_conflict_without_replay(operation)
        if not (self._log.can_replay and self._budget.remaining):
            self._lifecycle.doom(exc, retry=True)
        return self._lifecycle.abort_reason is None


def _can_commit(lifecycle: Lifecycle, budget: RetryBudget) -> bool:
    return lifecycle.abort_reason is None and clock.monotonic() < budget.expires
