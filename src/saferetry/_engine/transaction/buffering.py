"""A transaction that buffers single-document writes, and sends them as ordered bulk writes.

The handler continues as if each write had succeeded. Once the server has accepted them all, its run
is the same as without buffering. In any other case the attempt is worthless, and never commits.

A write is never merged with others while its result can still be read, because a bulk write's
totals cannot tell which update has matched. Writes to different collections cannot see each other,
and only those change places.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from enum import Enum, auto
from functools import partial
from itertools import pairwise
from typing import Any

from pymongo.errors import InvalidOperation

from saferetry._base import clock
from saferetry._base.steps import Steps, current_caller, run
from saferetry._client.driver.backend import is_async
from saferetry._client.driver.binding import run_outside_transaction
from saferetry._client.driver.encoders import has_encoders
from saferetry._client.driver.held_writes import BufferedWrite, WriteBuffer, send_together
from saferetry._client.driver.operation import TRANSACTION_ENDS, Operation
from saferetry._client.driver.types import AnyClient, AnyCollection, AnySession
from saferetry._client.retry.retry_log import CallLabel
from saferetry._engine.transaction.budget import RetryBudget
from saferetry._engine.transaction.replay.snapshots import encoded
from saferetry._engine.transaction.scopes import active_scopes
from saferetry._engine.transaction.state import AttemptAborted, State
from saferetry._engine.transaction.ticket_lock import TicketLock
from saferetry._engine.transaction.transaction import ServerTransaction

# A write that does not fit is an ordinary statement, which empties the buffer.
_MAX_WRITES = 2_000
_MAX_BYTES = 2_000_000
# For a whole attempt, because the statement log counts a bulk write as one statement.
_MAX_TOTAL_WRITES = 100_000

_SLOW_FLUSH = 0.5  # seconds
_MIN_WRITES = 10
_SIMILAR_TIME = 1.5  # up to this multiple of the quickest flush, the size has hardly mattered


class BufferingAbandonedError(InvalidOperation):
    """Names, in an event, that the handler did what its buffered writes could not wait for."""


class RoundTrip(Enum):
    """Why a command was sent.

    Attributes:
        STATEMENT: the operation cannot be buffered, or the buffered writes had to precede one.
        RESULT: the handler has read or kept a write's result.
        KIND: the write is of another kind than the one before it in its collection.
        BULK: the buffer was full, or the handler had ended.
    """

    STATEMENT = auto()
    RESULT = auto()
    KIND = auto()
    BULK = auto()


class FlushLimit:
    """How many writes a partition may buffer: as many as the server executes promptly.

    A batch ends when it has taken too long, but only between two messages. One bulk write of many
    slow updates would keep its locks for as long as it takes, and could outlast every timeout.
    But buffering fewer gains nothing if the smallest bulk write is just as slow.
    """

    def __init__(self) -> None:
        self.writes = _MAX_WRITES
        self._quickest = 0.0  # the seconds of any flush since the latest of the smallest size

    def on_flush(self, writes: int, seconds: float) -> None:
        """Adapt to how long it took to send this many writes, or to fail to."""
        self._quickest = seconds if writes <= _MIN_WRITES else min(self._quickest, seconds)
        slow = max(_SLOW_FLUSH, _SIMILAR_TIME * self._quickest)
        if seconds > slow:
            affordable = int(writes * slow / seconds / 2)
            self.writes = min(self.writes, max(_MIN_WRITES, affordable))
        elif writes >= self.writes:
            self.writes = min(2 * self.writes, _MAX_WRITES)


class BufferingTransaction(ServerTransaction, WriteBuffer):
    """Buffers the writes that `buffering` makes outside any savepoint. Thread-safe.

    Attributes:
        unconfirmed: how many writes have returned to the handler that the server has not accepted.
        operations: how many operations have been buffered or executed, not counting flushes.
        round_trips: how many commands they have taken, with those bulks, by their cause.
    """

    def __init__(
        self,
        client: AnyClient,
        label: CallLabel,
        budget: RetryBudget,
        is_completed_elsewhere: Callable[[], Steps[bool]],
        limit: FlushLimit,
    ) -> None:
        super().__init__(client, label, budget, is_completed_elsewhere)
        self.unconfirmed = 0
        self.operations = 0
        self.round_trips = Counter[RoundTrip]()
        self._limit = limit
        self._buffered: dict[str, list[BufferedWrite]] = {}  # by namespace
        self._buffered_bytes = 0
        self._allowance = 0  # how many more writes may be buffered
        self._scopes: frozenset[object] = frozenset()  # the handler's own
        self._flush_lock = TicketLock(client)
        self._flusher: object = None  # the thread or task that is sending buffered writes

    def buffering(self, call: Callable[[], Any]) -> Steps[Any]:
        """Call the handler, and send what is still buffered when it returns or fails."""
        self._scopes = active_scopes.get()
        self._allowance = _MAX_TOTAL_WRITES
        try:
            result = yield call
        except Exception:
            yield from self._flush_last()  # the handler may have failed for a rejected write
            raise
        yield from self._flush_last()
        return result

    # Buffering

    def can_buffer(self, collection: AnyCollection) -> bool:
        """Return whether a write would be sent at once, and undone only with the whole attempt."""
        return (
            self._allowance > 0
            and self.unconfirmed < self._limit.writes
            and self._buffered_bytes <= _MAX_BYTES
            and self.lifecycle.state is State.ACTIVE
            and collection.database.client is self._client
            and active_scopes.get() is self._scopes
            and not (self.inner_savepoints or self.nested_calls)
            and not (self._lock.is_busy or self._flush_lock.is_busy)
            and super().session_for(self._client) is not None
        )

    def buffer_write(self, write: BufferedWrite) -> bool:
        """Give a write a private copy of its statement and keep it, or else return False."""
        try:
            copy = encoded(write.statement, write.collection.codec_options)
        except Exception:
            if _can_encode_again(write):
                return False  # the driver raises it again
            raise
        write.statement = copy
        size = len(copy.raw)
        with self._scope_lock:  # under which savepoints begin
            if not self._allowance or self.inner_savepoints or self.nested_calls:
                return self._leave_to_driver(write)
            if self._buffered_bytes + size > _MAX_BYTES and _can_encode_again(write):
                return False
            self.unconfirmed += 1
            self.operations += 1
            self._allowance -= 1
            self._buffered_bytes += size
            self._buffered.setdefault(write.collection.full_name, []).append(write)
        self._stray_tasks.on_write()
        return True

    def _leave_to_driver(self, write: BufferedWrite) -> bool:
        """Return False, and rule out the commit if the driver might send other bytes."""
        if not _can_encode_again(write):
            self.abandon("a write with custom types could not be held after its encoders had run")
        return False

    def settle(self) -> None:
        """Send the buffered writes without an `await`, or else abort the attempt.

        Raises:
            AttemptAborted: they were rejected, or the client is async.
        """
        self._settle(RoundTrip.RESULT)

    def _settle(self, cause: RoundTrip) -> None:
        if not self.unconfirmed or self.has_ended or self._flusher == current_caller():
            return
        if is_async(self._client):
            self.abandon("an async handler has read a result or acted outside its transaction")
        else:
            run(self._flush(cause))
        if self.lifecycle.abort_reason is not None:
            self.lifecycle.interrupt_if_doomed()
            raise AttemptAborted  # again, because the handler would go on from a false premise

    def stop_buffering(self) -> None:
        """Settle and buffer no more, so that no effect is premature or has to be repeated."""
        with self._scope_lock:
            self._allowance = 0
        self._settle(RoundTrip.STATEMENT)

    def abandon(self, reason: str) -> None:
        """Rule out the commit, so that the handler runs again without buffering."""
        with self._scope_lock:
            self.unconfirmed += 1  # for good, even if another task is sending the write
        self.lifecycle.doom(BufferingAbandonedError(reason), retry=True)

    # What buffered writes change for the rest of the transaction

    @property
    def sent_write(self) -> bool:
        """Whether a write is buffered, staged or was sent."""
        return self.unconfirmed > 0 or super().sent_write

    def write_count(self, scope: object) -> int:
        """Return how many writes within this scope may have found something to write."""
        return super().write_count(scope) + (self.unconfirmed if scope in self._scopes else 0)

    def session_for(self, client: AnyClient) -> AnySession | None:
        """Stop buffering before another client does what no rollback undoes."""
        if client is not self._client and super().session_for(self._client) is not None:
            self.stop_buffering()
        return super().session_for(client)

    def is_reserved(self) -> bool:
        """Let buffered writes pass an open inner transaction, since they were made before it."""
        return self._flusher != current_caller() and super().is_reserved()

    def execute(self, operation: Operation) -> Steps[Any]:
        """Run an operation as a statement, after the buffered writes."""
        if operation.name not in TRANSACTION_ENDS and not operation.is_part_of_bulk:
            if self._flusher != current_caller():
                self.operations += 1
                self.round_trips[RoundTrip.STATEMENT] += 1
                yield from self._flush_before(operation)
            elif operation.bulk is not None:
                operation.bulk.detach(_unchanged, _unchanged)  # these are private copies already
        return (yield from super().execute(operation))

    def abort(self, *, succeeded: bool = False) -> Steps[None]:
        """Drop the buffered writes, and roll back."""
        with self._scope_lock:
            self._allowance = 0
            self._buffered = {}
        yield from super().abort(succeeded=succeeded)

    # Sending

    def _flush_before(self, operation: Operation) -> Steps[None]:
        if self.unconfirmed or self._flush_lock.is_busy:
            self._deferred.add(operation)  # so that `join` waits for it
            try:
                yield from self._flush(RoundTrip.STATEMENT)
            finally:
                self._deferred.discard(operation)

    def _flush_last(self) -> Steps[None]:
        with self._scope_lock:
            self._allowance = 0
        yield from self._flush(RoundTrip.BULK)

    def _flush(self, cause: RoundTrip) -> Steps[None]:
        """Send the buffered writes, or wait for whoever is sending them."""
        self._flush_lock.release_stale()
        ticket = self._flush_lock.take_ticket()
        try:
            yield from self._flush_lock.wait(ticket)
            if self.unconfirmed and self.lifecycle.state is State.ACTIVE:
                yield lambda: run_outside_transaction(self._send_buffered(cause), self._client)
        finally:
            self._flush_lock.release(ticket)

    def _send_buffered(self, cause: RoundTrip) -> Steps[None]:
        """Send all buffered writes. An error dooms the attempt, and never reaches the handler."""
        started_at = clock.monotonic()
        count = 0
        token = active_scopes.set(self._scopes)  # the caller may be in a savepoint
        try:
            self._flusher = current_caller()
            with self._scope_lock:
                buffered, self._buffered, self._buffered_bytes = self._buffered, {}, 0
            count = sum(map(len, buffered.values()))
            for writes in buffered.values():
                yield from self._send_in_order(writes, cause)
            with self._scope_lock:
                self.unconfirmed -= count
        except Exception as exc:  # noqa: BLE001 - the run without buffering meets it again
            self.lifecycle.doom(exc, retry=True)
        except BaseException:
            self.abandon("the sending of held writes was interrupted")
            raise
        finally:
            self._flusher = None
            active_scopes.reset(token)
            self._limit.on_flush(count, clock.monotonic() - started_at)

    def _send_in_order(self, writes: Sequence[BufferedWrite], cause: RoundTrip) -> Steps[None]:
        """Send the writes to one collection, in as few bulk writes as possible."""
        together: list[BufferedWrite] = []
        for write in writes:
            result = None if write.result is None else write.result()
            if result is None:
                together.append(write)
                continue
            if together:
                yield from self._send_together(together, RoundTrip.RESULT)
                together = []
            self.round_trips[RoundTrip.RESULT] += 1
            result.resolve((yield partial(write.send_alone, self.session)))
        if together:
            yield from self._send_together(together, cause)

    def _send_together(self, writes: Sequence[BufferedWrite], cause: RoundTrip) -> Steps[None]:
        """Send one ordered bulk write, which takes a command for each run of one kind."""
        self.round_trips[cause] += 1
        self.round_trips[RoundTrip.KIND] += sum(a.op_type != b.op_type for a, b in pairwise(writes))
        yield partial(send_together, writes, self.session)


def _can_encode_again(write: BufferedWrite) -> bool:
    """Return False if an encoder may have used up a value, as `list` does with an iterator."""
    return not has_encoders(write.collection.codec_options)


def _unchanged(value: Any) -> Any:
    return value
