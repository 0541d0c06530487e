"""A handler's transaction on a real server: which operations join it, and how it ends."""

import asyncio
import logging
import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any

from bson.codec_options import DEFAULT_CODEC_OPTIONS
from pymongo.errors import PyMongoError
from pymongo.read_concern import ReadConcern
from pymongo.read_preferences import ReadPreference
from pymongo.write_concern import WriteConcern

from saferetry._base import backoff, clock
from saferetry._base.deadline import sleep_or_expire
from saferetry._base.error_codes import Fault, classify
from saferetry._base.steps import Sleep, Steps, run, run_shielded
from saferetry._client.driver.admin import admin_command
from saferetry._client.driver.backend import event_loop_of, is_async
from saferetry._client.driver.binding import (
    USE_COLLECTION_METHODS,
    USE_ONE_CLIENT,
    WRITE_THE_RESULTS,
    AmbientTransaction,
    StatementExecutor,
    current_transaction,
    run_outside_transaction,
)
from saferetry._client.driver.cluster_identity import same_cluster
from saferetry._client.driver.encryption import KeyCaches
from saferetry._client.driver.operation import TRANSACTION_ENDS, Operation
from saferetry._client.driver.outside import changes_only_documents, targets_of
from saferetry._client.driver.session import mark_dirty, new_session
from saferetry._client.driver.timeout_retries import Pause
from saferetry._client.driver.timeouts import independent_timeout
from saferetry._client.driver.topology import (
    UPGRADE_REMEDY,
    may_be_sharded,
    writes_to_server_before_4_4,
)
from saferetry._client.driver.types import AnyClient, AnySession
from saferetry._client.retry.pacing import beside_transaction
from saferetry._client.retry.retry_log import CallLabel
from saferetry._client.retry.unreleased import kill_unreleased
from saferetry._engine.transaction.base import Transaction
from saferetry._engine.transaction.budget import RetryBudget
from saferetry._engine.transaction.commit import TransactionCommitter, commit_concern_for
from saferetry._engine.transaction.context import StrayTasks
from saferetry._engine.transaction.inner import SavepointTransaction
from saferetry._engine.transaction.replay.log import StatementLog
from saferetry._engine.transaction.scopes import active_scopes
from saferetry._engine.transaction.sender import StatementSender
from saferetry._engine.transaction.state import State, Trigger
from saferetry._engine.transaction.ticket_lock import TicketLock
from saferetry.errors import ConfigurationError, TransactionUsageError

_POLL_INTERVAL = 0.001  # seconds
_KILL_TIMEOUT = 2.0  # seconds
_SLOW_STATEMENT = 0.1  # seconds after which it may have waited for a call with the same key
_INDEX_OPERATIONS = ("createIndexes", "listIndexes")  # idempotent, but not allowed in transactions
# The command behind `server_info`. It involves no data, and libraries send it when first used.
_BUILD_INFO = ("buildinfo", "buildInfo")
_RUN_OUTSIDE = _INDEX_OPERATIONS + _BUILD_INFO
_CLOSED_TO_STATEMENTS = frozenset({State.COMMITTING, State.COMMITTED, State.ABORTED})

# Transactions do not support "linearizable". "majority" is as recent, whereas "snapshot" can miss
# a write that was acknowledged just before the call, and so is never the default.
_READ_LEVELS = {"majority": "majority", "linearizable": "majority", "snapshot": "snapshot"}

_LASTING_KEY = (
    "call %s: a rollback does not remove the data key that it has created or named, because the "
    "key vault has its own client. If the handler makes a write only when the key is new, its next "
    "run omits that write. Make the write whether or not the key exists, or give the key vault the "
    "app's client"
)

_log = logging.getLogger("saferetry")


class ServerTransaction(Transaction, StatementExecutor):
    """A transaction on a replica set or sharded cluster. Threads and tasks may share it.

    Args:
        client: the app's client.
        label: identifies the idempotent call.
        budget: how long statements and the commit may be retried.
        is_completed_elsewhere: looks up whether a concurrent call has done the same work.
    """

    def __init__(
        self,
        client: AnyClient,
        label: CallLabel,
        budget: RetryBudget,
        is_completed_elsewhere: Callable[[], Steps[bool]],
    ) -> None:
        session = new_session(client, {"causal_consistency": False}, implicit=False)
        super().__init__(session, budget)
        self._client = client
        self._is_completed_elsewhere: Callable[[], Steps[bool]] | None = is_completed_elsewhere
        self._log = StatementLog(client)
        self._sender = StatementSender(self.session, label, self._log, self.lifecycle, budget)
        self._lock = TicketLock(client)
        self._label = label
        self._stray_tasks = StrayTasks(label)
        # A write that is merely slow must get through in a rerun, although it looks blocked.
        self._outside_allowance = 2 * budget.history.made_way_after
        self._pause_commit: Pause | None = None
        self._deferred: set[Operation] = set()  # waiting for an inner transaction to end
        self._process_id = os.getpid()
        self._enclosing = current_transaction.get()  # of a handler on another cluster
        self.key_caches: KeyCaches | None = None  # once it has a new data key; see `key_vault`
        self._scopes_with_lasting_key: frozenset[object] = frozenset()

    @property
    def enclosing(self) -> AmbientTransaction | None:
        """The transaction of the handler that has called this one's, on another cluster."""
        return self._enclosing

    @property
    def sent_write(self) -> bool:
        """Whether a write is staged or was sent, whatever its reply said."""
        return self._log.sent_write or bool(self.staged)

    def start(self) -> Steps[None]:
        """Begin the transaction in the driver; the first statement starts it on the server."""
        self._stray_tasks.on_start()
        yield from kill_unreleased(self._client)
        read_concern = read_concern_for(self._client)
        write_concern = commit_concern_for(self._client, self.budget.seconds)
        yield lambda: self.session.start_transaction(
            read_concern, write_concern, ReadPreference.PRIMARY
        )

    def join(self) -> Steps[None]:
        """Wait for the operations and nested calls that other threads and tasks have begun."""
        yield Sleep(0)  # lets tasks start that were only created
        self._recover_from_signal()
        while self.inner_savepoints or self._deferred or self._lock.is_busy or self.nested_calls:
            if not self.budget.remaining:
                error = TimeoutError("an operation of another thread or task did not end")
                self.lifecycle.doom(error, retry=False)
                return
            yield Sleep(_POLL_INTERVAL)

    def commit(self) -> Steps[None]:
        """Commit, retrying within the budget. After an error the outcome may be unknown."""
        with self._scope_lock:
            if self.inner_savepoints:  # a thread has started one since `join`
                self.lifecycle.doom(None, retry=True)
            self.lifecycle.begin_commit()
        committer = TransactionCommitter(self.session, self._sender, self._log, self.budget)
        self._pause_commit = committer.pause
        try:
            yield from committer.commit()
        finally:  # also if the outcome is unknown
            if self.key_caches is not None:
                self.key_caches.expire_shared()
        self.lifecycle.apply(Trigger.FINISH)
        for session in self.joined_sessions.copy():  # a background thread may add one
            self._advance(session)
        try:
            yield from committer.wait_for_clients_write_concern()
        except PyMongoError:
            yield from self._sender.release()
            raise
        yield from self._sender.release()

    def confirm_reads(self) -> Steps[None]:
        """Check a failure's reads on their shards. On a replica set, an election tells as much."""
        if not (self.has_statements and may_be_sharded(self._client)):
            return
        self._recover_from_signal()
        ticket = self._lock.take_ticket()
        try:
            yield from self._lock.wait(ticket)
            if self.lifecycle.state is State.ACTIVE:
                # In a nested call, its reads would join the transaction and wait for nothing.
                yield partial(run_outside_transaction, self._sender.confirm_reads(), self._client)
        except PyMongoError as exc:
            self._sender.schedule_replay(exc)
            self.lifecycle.doom(exc, retry=classify(exc).is_retryable)
        finally:
            self._lock.release(ticket)

    def _advance(self, session: AnySession) -> None:
        """Make a causally consistent session's later reads see the commit."""
        if self.session.cluster_time is not None and self.session.operation_time is not None:
            session.advance_cluster_time(self.session.cluster_time)
            session.advance_operation_time(self.session.operation_time)

    def begin_inner(
        self, read_concern: ReadConcern, write_concern: WriteConcern
    ) -> Steps[SavepointTransaction | None]:
        """Start a transaction within this one, unless it asks for more than this one provides."""
        client = self._client
        clients_w = client.write_concern.document.get("w")
        if write_concern.document.get("w", 1) not in (1, "majority", clients_w):
            raise self.refuse("a transaction with its own `w`", "set that `w` on the client")
        # On a replica set, every transaction reads from one snapshot.
        lacks_snapshot = client.read_concern.level != "snapshot" and may_be_sharded(client)
        if read_concern.level == "snapshot" and lacks_snapshot:
            raise self.refuse(
                "a snapshot across shards",
                "set readConcernLevel=snapshot on the client",
            )
        return (yield from super().begin_inner(read_concern, write_concern))

    def abort(self, *, succeeded: bool = False) -> Steps[None]:
        """Stop any statement in flight and release the locks, unless the transaction has ended."""
        if self.has_ended:
            return
        self.lifecycle.end_without_commit(succeeded=succeeded)
        yield from self._sender.release()
        if self.lifecycle.state is State.ABORTED:
            self._stray_tasks.on_rollback()
            if self._scopes_with_lasting_key:
                self._warn_of_lasting_key()

    def note_lasting_key(self) -> None:
        """Note that the running code creates or names a data key that no rollback removes."""
        with self._scope_lock:
            self._scopes_with_lasting_key |= active_scopes.get()

    def _warn_of_lasting_key(self) -> None:
        self._scopes_with_lasting_key = frozenset()
        _log.warning(_LASTING_KEY, self._label)

    def make_way_for(self, write: Operation, seconds: float | None) -> None:
        """Give up the turn, and end the transaction on the server if it may block the write.

        The next statement or the commit replays it.
        """
        if isinstance(self._enclosing, Transaction):
            self._enclosing.make_way_for(write, seconds)
        # An async client can do nothing while a sync one blocks its event loop.
        may_block_loop = is_async(self._client) and not is_async(write.client)
        is_working = self._lock.is_busy and not may_block_loop
        if is_working or self.lifecycle.state in _CLOSED_TO_STATEMENTS:
            return
        with suppress(PyMongoError):  # the next call tries again
            if write.client is self._client or same_cluster(write.client, self._client):
                self.budget.contention.give_up_turn()
                if (seconds is None or seconds >= self._outside_allowance) and self._may_block(
                    write
                ):
                    history = self.budget.history
                    history.made_way_after = max(seconds or 0.0, history.made_way_after)
                    self._release_for(write, write.client if may_block_loop else self._client)

    def renew_snapshot(self) -> None:
        """Make the next statement or the commit replay the transaction, on the current data."""
        if isinstance(self._enclosing, Transaction):
            self._enclosing.renew_snapshot()
        if self.has_statements and self.lifecycle.state is State.ACTIVE:
            self._log.needs_replay = True

    def _may_block(self, write: Operation) -> bool:
        """Return whether the transaction may hold a lock that a write outside it needs."""
        if not self.has_statements:
            return False
        targets = targets_of(write)
        is_log_complete = self._log.can_replay and not (
            self._log.needs_replay or self._lock.is_busy
        )
        if not (targets and is_log_complete):
            return True
        return bool(targets & self._log.collections(only_written=changes_only_documents(write)))

    def _release_for(self, write: Operation, client: AnyClient) -> None:
        """Warn, and release the locks through this client."""
        if not self._log.needs_replay:  # otherwise the replay is not this write's doing
            _log.warning(
                "call %s: %s %s in outside_transaction() or an import is slow, and may be waiting "
                "for a lock of the handler itself. %s. Do not write the same document inside and "
                "outside the transaction",
                self._label,
                write,
                " ".join(sorted(targets_of(write))),
                "The handler's transaction makes way and will be replayed"
                if self._log.can_replay
                else "The handler's transaction is too large to replay, and keeps its locks",
            )
        if not self._log.can_replay:
            return
        if (loop := event_loop_of(client) if is_async(client) else None) is None:
            run(self._kill(client))
        elif not loop.is_closed():
            asyncio.run_coroutine_threadsafe(run_shielded(self._kill(client)), loop)

    def release_locks(self) -> Steps[None]:
        """Kill the session, and again after any statement that may have overtaken the kill."""
        for attempt in count(1):
            is_sending = self._lock.is_busy
            if self.has_statements:
                yield from self._kill(self._client)
            if not is_sending or self.lifecycle.state in _CLOSED_TO_STATEMENTS:
                return
            yield from sleep_or_expire(backoff.RELEASE.after(attempt))

    def _kill(self, client: AnyClient) -> Steps[None]:
        with self._scope_lock:  # which the commit takes too
            if self.lifecycle.state in _CLOSED_TO_STATEMENTS:
                return
            mark_dirty(self.session)
            command = {"killSessions": [self.session.session_id]}
        with suppress(PyMongoError), independent_timeout(_KILL_TIMEOUT):
            if client is self._client:
                yield from admin_command(client, command)
            else:  # perhaps one of PyMongo's own
                yield partial(client.admin.command, command, codec_options=DEFAULT_CODEC_OPTIONS)

    def disown(self) -> None:
        """Let this process reap the transaction, in case it is still open."""
        self._sender.disown()
        # The lookup leads to the call's arguments, which must not wait for the cycle collector.
        self._is_completed_elsewhere = None

    def roll_back_to(self, savepoint: object, error: BaseException) -> None:
        """Undo a savepoint's writes by replaying the transaction without them."""
        self.rolled_back.add(savepoint)
        if self.key_caches is not None:
            self.key_caches.clear()
        if savepoint in self._scopes_with_lasting_key:
            self._warn_of_lasting_key()
        if not self.write_count(savepoint):
            return
        if self._log.can_replay:
            self._log.discard(savepoint)
            self._sender.schedule_replay(error)
        else:
            self.lifecycle.doom(error, retry=False)

    def write_count(self, scope: object) -> int:
        """Return how many writes within this scope found something to write."""
        return self._log.write_counts[scope]

    def sent_write_count(self, scope: object) -> int:
        """Return how many writes were sent within this scope, whatever became of them."""
        return self._log.sent_write_counts[scope]

    def is_permanent(self, exc: BaseException) -> bool:
        """Return whether the latest command would get this error again."""
        return self._sender.is_permanent(exc)

    def rule_out_commit(self, error: Exception) -> None:
        """Make the call end with this infrastructure error, even if the handler catches it."""
        self._sender.doom_for_infrastructure(error)

    def session_for(self, client: AnyClient) -> AnySession | None:
        """Return the session for an operation of this client, or None to run it outside.

        Raises:
            TransactionUsageError: the operation would have to join the transaction, but cannot.
        """
        if self.lifecycle.state is State.COMMITTED or os.getpid() != self._process_id:
            return None
        if client is self._client:
            return self.session  # also after a rollback, when `execute` lets only reads pass
        if self.rolled_back & active_scopes.get():
            raise self._too_late()
        if same_cluster(client, self._client):
            raise self.refuse("an operation of another client of the same cluster", USE_ONE_CLIENT)
        return None if self._enclosing is None else self._enclosing.session_for(client)

    def _too_late(self) -> TransactionUsageError:
        self._stray_tasks.on_refusal()
        return super()._too_late()

    def execute(self, operation: Operation) -> Steps[Any]:
        """Run an operation as a statement, after those that other threads or tasks began first."""
        if operation.name in TRANSACTION_ENDS or operation.is_part_of_bulk:
            pause = self._pause_commit if operation.name == "commitTransaction" else None
            return (yield partial(operation.send_with_backoff, pause))
        if self.lifecycle.state in _CLOSED_TO_STATEMENTS or self.is_rolled_back_here:
            return (yield from self._execute_late(operation))
        if not operation.is_read:
            self._stray_tasks.on_write()
        self._recover_from_signal()
        ticket = self._lock.take_ticket()
        self.has_statements = True
        try:
            yield from self._lock.wait(ticket)
            while self.inner_savepoints and operation.name != "getMore" and self.is_reserved():
                # Between another task's read and write, this statement could be overwritten.
                self._deferred.add(operation)
                self._lock.release(ticket)
                try:
                    yield from self._wait_until(lambda: not self.is_reserved(), str(operation))
                    ticket = self._lock.take_ticket()
                finally:
                    self._deferred.discard(operation)
                yield from self._lock.wait(ticket)
            self.lifecycle.interrupt_if_doomed()
            self._undo_if_rolled_back()
            self._refuse_if_unsupported(operation)
            if operation.name in _RUN_OUTSIDE:
                return (yield from self._execute_outside(operation))
            if not (operation.is_read or self._log.sent_write):
                self._refuse_old_server()
            contention = self.budget.contention
            started = clock.monotonic() - contention.seconds_behind_others
            transactions = max(self._sender.transactions, 1)  # the first start is no restart
            result = yield from self._sender.send(operation)
            seconds = clock.monotonic() - contention.seconds_behind_others - started
            # A conflict restarts the transaction. Without one, the server or the pool was slow,
            # and a lookup would add to their load.
            if seconds > _SLOW_STATEMENT and self._sender.transactions > transactions:
                yield from self._stop_if_completed_elsewhere()
            self._undo_if_rolled_back()
        except PyMongoError as exc:
            operation.raise_as_driver(exc)
        else:
            return result
        finally:
            self._lock.release(ticket)

    def _execute_outside(self, operation: Operation) -> Steps[Any]:
        """Run an index operation, or `server_info`, outside the transaction."""
        # An index build would wait for this transaction's locks. Behind a load balancer, any
        # operation could wait for the connection that the transaction has pinned.
        if operation.name == "createIndexes" or self._client.options.load_balanced:
            self._refuse_endless_reruns(operation)
            yield from self._sender.suspend()
        try:
            return (yield operation.send_without_session)
        except PyMongoError as exc:
            fault = classify(exc)
            if fault.may_pass:
                # The rerun must send it again.
                self.budget.history.indexed_by.pop(operation.target, None)
                self.lifecycle.doom(exc, retry=True)
            elif fault is Fault.PERMANENT:
                self._sender.doom_for_infrastructure(exc)
            raise

    def _refuse_endless_reruns(self, operation: Operation) -> None:
        """Let an index operation cause one rerun, after which an ODM no longer sends it."""
        if self._log.can_replay:
            return
        first = self.budget.history.indexed_by.setdefault(operation.target, self.lifecycle)
        if first is not self.lifecycle:
            raise self.refuse(
                "an index operation after statements that are too large or too many to replay",
                "run it at start-up, or before the handler's first statement",
            )

    def _execute_late(self, operation: Operation) -> Steps[Any]:
        """Wait for the outcome, then run a background task's operation outside the transaction.

        After a rollback it may only read, because the next attempt repeats its writes.

        After a commit it may write too, because nothing would repeat a write that was refused.
        """
        while self.lifecycle.state is State.COMMITTING:
            yield Sleep(_POLL_INTERVAL)
        if not operation.only_reads:
            self.refuse_if_rolled_back()
        # A cursor has ended with the transaction, and a nested call would go on without one.
        if operation.name == "getMore" or self.nested_calls & active_scopes.get():
            raise self._too_late()
        return (yield from operation.send_with_implicit_session())

    def _stop_if_completed_elsewhere(self) -> Steps[None]:
        if self._client.options.load_balanced:
            return  # the lookup would need a second connection while one is pinned
        look_up = self._is_completed_elsewhere
        with beside_transaction():
            is_completed = look_up is not None and (yield from look_up())
        if is_completed:
            self.lifecycle.doom(None, retry=True)
            self.lifecycle.interrupt_if_doomed()

    def _recover_from_signal(self) -> None:
        """Discard the caller's previous statement if an exception cut it short between steps."""
        if self._lock.release_stale():
            self._log.needs_replay = True

    def _refuse_if_unsupported(self, operation: Operation) -> None:
        """Refuse an operation that a transaction cannot roll back."""
        if operation.is_run_command and operation.name not in _BUILD_INFO:
            raise self.refuse("db.command", USE_COLLECTION_METHODS)
        if operation.is_aggregate_write:
            raise self.refuse("$out and $merge", WRITE_THE_RESULTS)

    def _refuse_old_server(self) -> None:
        """Refuse to write to a server that would reject each write's `comment` as a bad request."""
        if writes_to_server_before_4_4(self._client):
            error = ConfigurationError(
                "a handler's writes need MongoDB 4.4 or later, and this server is older: "
                + UPGRADE_REMEDY
            )
            self.lifecycle.doom(error, retry=False)
            raise error

    def _undo_if_rolled_back(self) -> None:
        """Refuse and undo the operation of a task that has outlived a failed nested call."""
        if savepoints := self.rolled_back & active_scopes.get():
            error = self._too_late()
            for savepoint in savepoints:
                self.roll_back_to(savepoint, self._sender.last_error or error)
            raise error


def read_concern_for(client: AnyClient) -> ReadConcern:
    """Return the transaction's read concern."""
    return ReadConcern(_READ_LEVELS.get(client.read_concern.level or "", "local"))
