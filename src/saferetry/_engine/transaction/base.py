"""The interface that the server's transaction and the in-memory one share."""

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Set
from contextlib import contextmanager
from itertools import count

from pymongo.read_concern import ReadConcern
from pymongo.write_concern import WriteConcern

from saferetry._base import backoff, clock
from saferetry._base.deadline import sleep_or_expire
from saferetry._base.steps import Sleep, Steps
from saferetry._client.driver.binding import AmbientTransaction, attach_transaction
from saferetry._client.driver.operation import Operation
from saferetry._client.driver.types import AnySession, Document
from saferetry._engine.transaction.budget import RetryBudget
from saferetry._engine.transaction.inner import SavepointTransaction
from saferetry._engine.transaction.scopes import active_scopes, started_here
from saferetry._engine.transaction.staging import Destination, StagedDocuments
from saferetry._engine.transaction.state import Lifecycle, State
from saferetry._values.decrypted import DecryptedValues
from saferetry.errors import TransactionUsageError

_MAX_WAIT = 10  # retry budgets; two tasks that wait for each other would never end
_COMMIT_POLL_INTERVAL = 0.001  # seconds

Callback = Callable[[str], Steps[None]]  # takes the name of the handler that has committed

HANDLER_HAS_ENDED = (
    "the handler that this operation belongs to has ended or failed: let it wait for its tasks. A "
    "task started in saferetry.outside_transaction() can outlive it, but each attempt starts "
    "another"
)


class Transaction(AmbientTransaction, ABC):
    """The transaction of one attempt of a handler. `ServerTransaction` is the real one.

    Attributes:
        session: the session that the handler's operations join.
        budget: how long statements and the commit may be retried.
        lifecycle: the state, and the reason for an abort.
        has_statements: whether any operation has joined.
        nested_calls: the digests of the nested idempotent calls that are running.
        inner_savepoints: one for each open transaction that the handler's code has started.
        joined_sessions: the application's sessions whose operations have joined.
        decrypted: what the client has decrypted for the handler, also outside the transaction.
        rolled_back: the savepoints whose writes were undone.
        staged: the documents to insert once the handler has returned.
        callbacks: those of `best_effort_on_commit`, in order, each after its scopes.
        follow_ups: what to run after a successful commit. None of it may fail.
    """

    follow_ups: tuple[Callable[[], Steps[None]], ...] = ()

    def __init__(self, session: AnySession, budget: RetryBudget) -> None:
        self.session = session
        self.budget = budget
        self.lifecycle = Lifecycle()
        self.has_statements = False
        self.nested_calls: set[str] = set()
        self.inner_savepoints: set[object] = set()
        self.joined_sessions: set[AnySession] = set()
        self.decrypted = DecryptedValues()
        self.rolled_back: set[object] = set()
        self.staged = StagedDocuments()
        self.callbacks: list[tuple[frozenset[object], Callback]] = []
        self._scope_lock = threading.RLock()
        attach_transaction(session, self)

    @abstractmethod
    def start(self) -> Steps[None]:
        """Begin the transaction."""

    @abstractmethod
    def join(self) -> Steps[None]:
        """Wait for the operations and nested calls that other threads and tasks have begun."""

    @abstractmethod
    def commit(self) -> Steps[None]:
        """Commit.

        Raises:
            AttemptAborted: the transaction is doomed.
            PyMongoError: the commit failed, or its outcome is unknown.
        """

    @abstractmethod
    def abort(self, *, succeeded: bool = False) -> Steps[None]:
        """Roll back and release the locks, unless the transaction has ended.

        Args:
            succeeded: the handler returned without touching any data.
        """

    def confirm_reads(self) -> Steps[None]:
        """Before a failure's statements are rolled back, check that what they saw is durable.

        The transaction is doomed to a rerun if it is not, or if that cannot be found out.
        """
        yield from ()

    def release_locks(self) -> Steps[None]:
        """End a doomed transaction on the server, while its handler runs on elsewhere."""
        yield from ()

    def disown(self) -> None:
        """Note that no attempt runs the transaction any more, even if it could not be ended."""

    @abstractmethod
    def roll_back_to(self, savepoint: object, error: BaseException) -> None:
        """Undo the writes that were made within a savepoint, because of this error."""

    @abstractmethod
    def sent_write_count(self, scope: object) -> int:
        """Return how many writes were sent within this scope, even if they matched nothing."""

    @abstractmethod
    def is_permanent(self, exc: BaseException) -> bool:
        """Return whether the latest command would get this error again."""

    def make_way_for(self, write: Operation, seconds: float | None) -> None:
        """Release what a slow write in `outside_transaction` may be waiting for. Thread-safe.

        Args:
            write: the write.
            seconds: for how long it has been running; None if it has met conflicts, which prove
                that something holds a lock.
        """

    def renew_snapshot(self) -> None:
        """Let later statements see what has been committed since the first one."""

    @property
    def sent_write(self) -> bool:
        """Whether a write may have been sent, whatever its reply said. It must be committed."""
        return self.has_statements

    @property
    def has_touched_data(self) -> bool:
        """Whether the handler has read, written or published anything."""
        return self.has_statements or self.sent_write

    @property
    def has_ended(self) -> bool:
        """Whether the transaction is committed or aborted."""
        return self.lifecycle.has_ended

    def refuse(self, what: str, remedy: str) -> TransactionUsageError:
        """Return the error for something that cannot join, and rule out the commit."""
        error = TransactionUsageError(f"{what} cannot be part of a handler's transaction: {remedy}")
        self.lifecycle.doom(error, retry=False)
        return error

    @property
    def is_rolled_back_here(self) -> bool:
        """Whether the running code has outlived the rollback of its handler or nested call."""
        return self.lifecycle.state is State.ABORTED or bool(self.rolled_back & active_scopes.get())

    def refuse_if_rolled_back(self) -> None:
        """Raise `TransactionUsageError` if the running code has outlived a rollback."""
        if self.is_rolled_back_here:
            raise self._too_late()

    def _too_late(self) -> TransactionUsageError:
        return TransactionUsageError(HANDLER_HAS_ENDED)

    def stage(self, destination: Destination, document: Document) -> None:
        """Have a document inserted before the commit, unless its scope is rolled back.

        Raises:
            TransactionUsageError: the handler or the nested call has ended.
        """
        scopes = self._scopes_if_open()
        if scopes is None or not self.staged.add(destination, document, scopes):
            raise TransactionUsageError(
                "the handler that this message or call belongs to has ended, failed or is in "
                "another process, so nothing will be sent: let it wait for its tasks"
            )

    def add_callback(self, callback: Callback) -> None:
        """Have `run_callbacks` run a callback, unless its scope is rolled back.

        Raises:
            TransactionUsageError: the handler or the nested call has ended.
        """
        scopes = self._scopes_if_open()
        if scopes is None:
            raise TransactionUsageError(
                "the handler that this callback belongs to has ended, failed or is in another "
                "process, so the callback will not run: let the handler wait for its tasks"
            )
        self.callbacks.append((scopes, callback))

    def run_callbacks(self, handler: str) -> Steps[None]:
        """Run the callbacks whose scopes this handler has committed."""
        for scopes, callback in self.callbacks:
            if scopes.isdisjoint(self.rolled_back):
                yield from callback(handler)

    def _scopes_if_open(self) -> frozenset[object] | None:
        """Return the scopes of something that the caller adds, or None if it comes too late.

        It has no session, and so belongs to every inner transaction that the caller has open.
        """
        is_open = not (self.has_ended or self.is_rolled_back_here)
        if not is_open or self.session_for(self.session.client) is None:
            return None
        return active_scopes.get() | (self.inner_savepoints & started_here.get())

    def begin_inner(
        self,
        read_concern: ReadConcern,  # noqa: ARG002 - for subclasses
        write_concern: WriteConcern,  # noqa: ARG002
    ) -> Steps[SavepointTransaction | None]:
        """Start a transaction within this one, or return None if this one has committed."""
        savepoint = object()
        yield from self.enter_alone(lambda: self.inner_savepoints.add(savepoint), "a transaction")
        while self.lifecycle.state is State.COMMITTING:  # a background task that came too late
            yield Sleep(_COMMIT_POLL_INTERVAL)
        if not self.has_ended:
            return SavepointTransaction(self, savepoint)
        self.inner_savepoints.discard(savepoint)
        self.refuse_if_rolled_back()
        return None

    def is_reserved(self) -> bool:
        """Return whether another thread or task has an inner transaction open."""
        is_active = self.lifecycle.state is State.ACTIVE
        return is_active and bool(self.inner_savepoints - started_here.get())

    def enter_alone(self, register: Callable[[], None], who: str) -> Steps[None]:
        """Wait for others' nested calls and inner transactions, then register the caller's.

        Running one at a time isolates them, and none builds on writes that are rolled back later.
        """
        self.refuse_if_rolled_back()

        def try_to_register() -> bool:
            with self._scope_lock:
                if self.nested_calls - active_scopes.get() or self.is_reserved():
                    return False
                register()
                return True

        yield from self._wait_until(try_to_register, who)

    def _wait_until(self, is_ready: Callable[[], bool], who: str) -> Steps[None]:
        deadline = clock.monotonic() + _MAX_WAIT * self.budget.seconds
        for attempt in count(1):
            if is_ready():
                return
            if clock.monotonic() > deadline:
                raise TimeoutError(
                    f"{who} waits for another nested call or transaction of the same handler, "
                    "which does not end"
                )
            yield from sleep_or_expire(backoff.NESTED_CALL.after(attempt))

    def drop_unfinished(self, enclosing: Set[object] = frozenset(), *, failed: bool) -> None:
        """Close the inner transactions that a call has left open.

        Args:
            enclosing: the savepoints of those that were open before the call.
            failed: whether the call raised, so that their writes are undone with its own.

        Raises:
            TransactionUsageError: it returned, and nobody knows whether the writes are wanted.
        """
        if unfinished := (self.inner_savepoints & started_here.get()) - enclosing:
            self.inner_savepoints -= unfinished
            started_here.set(started_here.get() - unfinished)
            if not failed:
                raise self.refuse(
                    "a transaction that is still open when the call returns", "commit or abort it"
                )

    @contextmanager
    def savepoint(self, digest: str) -> Iterator[object]:
        """Undo the writes of this block, and only those, if it raises.

        The block is part of the inner transactions around it. Otherwise their abort could undo a
        nested call's writes and keep its record.

        Args:
            digest: identifies the idempotent call that the block belongs to.
        """
        savepoint = object()
        enclosing = self.inner_savepoints & started_here.get()
        token = active_scopes.set(active_scopes.get() | enclosing | {digest, savepoint})
        try:
            yield savepoint
            self.drop_unfinished(enclosing, failed=False)
        except BaseException as exc:
            self.staged.discard(savepoint)
            self.roll_back_to(savepoint, exc)
            self.drop_unfinished(enclosing, failed=True)
            raise
        finally:
            active_scopes.reset(token)
