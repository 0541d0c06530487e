"""How a call behaves at a document that others write too: it takes its turn, then backs off.

Calls of one client wait for each other in `queues`. Calls of different processes know nothing of
each other, so each backs off and tries again. Exponential backoff alone would be unfair: a newcomer
tries again after a millisecond and the oldest call after up to a second, so the oldest would hardly
ever find the document free. Two rules turn that round, and both scale with the time that a try has
cost, so that large writes and a struggling server get fewer of them:

- The backoff begins at a few times that cost, so a newcomer does not crowd out the others. A quick
  try at a single document is exempt, because a plain write in its way holds the lock only briefly.
- Its ceiling falls as the call ages, to about seven tries a second. That bound also holds behind a
  transaction that is stuck.

For example, a bulk write's try takes 50 ms. Its pauses begin at up to 0.2 seconds, and grow to
a second. After four seconds they are at most 0.2 seconds again.

The server does not say which document a write has conflicted on, so documents are told apart by
the write's filter. A wrong guess costs only time.
"""

import math
from collections.abc import Hashable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import NamedTuple, Protocol

import bson
from pymongo.errors import OperationFailure

from saferetry import events
from saferetry._base import backoff, clock
from saferetry._base.deadline import bounded_sleep
from saferetry._base.error_codes import Code, code_of
from saferetry._base.steps import Sleep, Steps
from saferetry._client.driver.bulk import Bulk, Namespace, WriteOperation
from saferetry._client.driver.operation import CODEC_ERRORS, Operation
from saferetry._client.driver.resend import all_writes_of
from saferetry._client.driver.timeouts import remaining_timeout
from saferetry._client.driver.types import Document
from saferetry._client.retry.retry_log import RetryLog
from saferetry._engine.transaction.queues import QUEUES, Caller, Documents, Turn

# The seconds for which a call that waits for one document keeps others free for itself. They double
# each time that it gives them up, so that it gets all at once in the end.
_PATIENCE = 0.1

_FIRST_PAUSE_IN_TRIES = 4  # the first backoff's ceiling, as a multiple of the time of the try
_CHEAP_TRY = 0.025  # seconds; a few round trips to a healthy server
_MAX_STRETCH_SHARE = 0.25  # of the time that a call can spare, so that a deadline leaves it tries
# A call's age is the seconds that it has lost to conflicts.
_AGING_BEGINS = 1.0  # the age from which the ceiling falls, with the square of the age
_FULL_AGE = 8.0  # the age at which it is down to the time of one try, or to `backoff.LONG_CONFLICT`


class WaitingBudget(Protocol):
    """What a waiting call needs of its `RetryBudget`."""

    log: RetryLog
    check_interval: float

    @property
    def remaining(self) -> float:
        """The seconds that are left."""

    @property
    def expires(self) -> float:
        """The monotonic time after which the call cannot commit."""

    def restart_from(self, moved_at: float) -> None:
        """Restart as of the monotonic time at which the queue moved."""

    def extend_in_queue(self) -> None:
        """Restart the clock as far as the limit allows."""


class DocumentKey(NamedTuple):
    """Stands for the documents that a write targets."""

    client: int
    namespace: Namespace
    selector: bytes


class QueuedWriteError(OperationFailure):
    """Takes the place of the write conflict that a write would get. It was not sent."""

    documents: Documents = frozenset()


class WrittenDocuments:
    """The documents that a server transaction has written. They are worked out only on demand."""

    def __init__(self) -> None:
        self._namespaces: set[Namespace] = set()
        self._writes: list[tuple[Operation, Document]] = []
        self._documents: set[Hashable] = set()

    def add(self, operation: Operation, command: Document) -> None:
        """Note a write command that is being sent."""
        self._writes.append((operation, command))

    @property
    def namespaces(self) -> set[Namespace]:
        """The collections that the documents are in."""
        self._catch_up()
        return self._namespaces

    def exclude_from(self, documents: Documents) -> Documents:
        """Return those of the documents that the transaction has not written."""
        self._catch_up()
        return documents - self._documents

    def _catch_up(self) -> None:
        while self._writes:
            documents = documents_of(*self._writes.pop())
            self._documents |= documents
            self._namespaces |= _namespaces_of(documents)


class Contention:
    """One call's place in the queues, which it keeps when the handler has to run again.

    A call first joins a document's queue when it tries to write that document. Queueing it earlier,
    by its handler, or by what that handler usually writes, would save an aborted transaction. But
    it would also delay the calls that write other documents.

    Attributes:
        seconds_waited: the time that it has spent in queues and backing off.
        seconds_behind_others: the part of it in queues where no call had the same key.
        seconds_in_vain: the time that it has spent on statements which a conflict has ended.
        collections: the full names of those in which it has waited, once it has been released.
        awaited_by_rerun: the documents for which the next statement must wait first.
    """

    seconds_waited = 0.0
    seconds_behind_others = 0.0
    seconds_in_vain = 0.0
    collections: frozenset[str] = frozenset()
    awaited_by_rerun: Documents = frozenset()
    _has_head_start = False
    _turn: Turn | None = None
    _has_backed_off = False
    _is_rerun = False
    _has_lost_turn = False
    _reported_seconds = 0.0
    _seconds_lost_earlier = 0.0
    _last_try_seconds = 0.0
    _stretch = 0.0
    _stretched_for: Documents = frozenset()
    _unqueued: frozenset[Namespace] = frozenset()  # where it has met conflicts without a turn
    _patience = _PATIENCE
    _blocked_statement: tuple[float, float] | None = None  # when it began, and was first blocked

    def __init__(self) -> None:
        self._bulk_documents: dict[Bulk, Documents] = {}

    @property
    def seconds_lost(self) -> float:
        """All the time that others' documents have cost the call."""
        return self.seconds_waited + self.seconds_in_vain

    @property
    def has_turn(self) -> bool:
        """Whether other calls of the process may be waiting for this one."""
        return self._turn is not None and self._turn.granted_at is not None

    def carry_on_from(self, earlier: Contention) -> None:
        """Count the wait of an interrupted call for the same work, so that it is no newcomer."""
        self._seconds_lost_earlier = earlier._seconds_lost_earlier + earlier.seconds_lost

    def documents_of(self, operation: Operation, command: Document) -> Documents:
        """Return a write's documents. Finding those of a bulk write would be most of each try."""
        bulk = operation.bulk
        if bulk is None:
            return documents_of(operation, command)
        if (documents := self._bulk_documents.get(bulk)) is None:
            documents = self._bulk_documents[bulk] = documents_of(operation, command)
        return documents

    def stop_if_queued(
        self,
        operation: Operation,
        command: Document,
        written: WrittenDocuments,
        budget: WaitingBudget,
    ) -> None:
        """Keep a write from overtaking the calls that wait for its documents.

        A transaction that has written a document before goes on: it is what they are waiting for.

        Raises:
            QueuedWriteError: it must wait for its turn.
        """
        documents = QUEUES.closed_among(self.documents_of(operation, command))
        if not documents or self._holds(documents):
            return
        if (others := written.exclude_from(documents)) and self._must_wait_for(others, budget):
            message, code = "other calls are writing the same document", Code.WRITE_CONFLICT.value
            details = {"errmsg": message, "code": code, "codeName": "WriteConflict"}
            error = QueuedWriteError(message, code, details)
            error.documents = documents
            raise error

    def on_answer(self, written: WrittenDocuments) -> None:
        """Note that the server has executed a write, or has rejected it for its content."""
        self._bulk_documents.clear()  # a replay may send the write in another form
        turn = self._turn
        if turn is None or turn.granted_at is None or turn.has_written:
            return
        # A rerun may write the next free `_id` instead, and still conflict with other reruns.
        turn.only_reads &= written.namespaces.isdisjoint(_namespaces_of(turn.documents))
        if not written.exclude_from(turn.documents):
            QUEUES.on_written(turn)

    def on_try_in_vain(self, seconds: float) -> None:
        """Note how long a statement has taken that must now wait, including its abort."""
        self.seconds_in_vain += seconds
        self._last_try_seconds = seconds

    def on_conflict(self, documents: Documents) -> None:
        """Note that another transaction has got in the way at these documents."""
        QUEUES.on_conflict(documents, self._turn)

    def on_conflict_without_replay(self, operation: Operation) -> None:
        """Note a conflict of a transaction that cannot be replayed, and so joins no queue."""
        self._unqueued |= frozenset(operation.namespaces)

    def on_commit(self) -> None:
        """Note that the commit is about to be sent."""
        turn = self._turn
        if turn is not None and turn.granted_at is not None:
            QUEUES.on_commit(turn)

    def step_aside(self) -> None:
        """Give up the turn but keep the place, because the attempt has been rolled back.

        What a rerun does before its first statement, such as a slow lookup, needs no protection.

        Other calls may therefore write until that statement. The rerun keeps its place in the
        queue, because it might never get through if it had to start from the back each time.
        """
        self._bulk_documents.clear()
        turn = self._turn
        if turn is None or self.awaited_by_rerun:
            return
        # A handler that keeps starting over may never get through, however the queue moves.
        self._has_lost_turn |= turn.is_withdrawn or self._is_rerun
        self._is_rerun = True
        self.awaited_by_rerun = turn.documents
        QUEUES.withdraw(turn)

    def take_turn(
        self, documents: Documents, budget: WaitingBudget, *, is_async: bool
    ) -> Steps[bool]:
        """Wait until the queues let this call have the documents, or until time is up.

        The caller must hold no locks on the server.

        Returns:
            Whether it had to wait. If not, a write conflict has come from elsewhere.
        """
        self._has_head_start = False
        if (previous := self._turn) is not None:
            if self._holds(documents) and not QUEUES.has_company(previous, documents):
                return False
            self._has_lost_turn |= previous.is_withdrawn and not self.awaited_by_rerun
        self.awaited_by_rerun = frozenset()
        caller = Caller(str(budget.log.label), budget.expires, self._is_rerun)
        turn = self._turn = QUEUES.request(caller, documents, previous)
        if turn.granted_at is not None:
            return False
        yield from self._wait(turn, budget, is_async=is_async)
        return True

    def _wait(self, turn: Turn, budget: WaitingBudget, *, is_async: bool) -> Steps[None]:
        started = moved_at = clock.monotonic()
        try:
            while turn.is_waiting and (seconds := _longest_wait(budget)) > 0:
                is_patient = clock.monotonic() - started < self._patience
                if len(turn.documents) > 1 and is_patient:
                    seconds = min(seconds, self._patience)
                elif len(turn.documents) > 1:
                    turn = self._release_free_documents(turn)
                seconds = min(seconds, QUEUES.check(turn), budget.check_interval)
                yield partial(turn.wakeup.wait_async if is_async else turn.wakeup.wait, seconds)
                # A handler that outlasts its turns may never get through, however the queue moves.
                if (latest := QUEUES.moved_at(turn)) > moved_at and not self._has_lost_turn:
                    moved_at = latest
                    budget.restart_from(moved_at)
                budget.extend_in_queue()
        finally:
            waited = clock.monotonic() - started
            self.seconds_waited += waited
            self.seconds_behind_others += 0.0 if turn.is_duplicate else waited
            if turn.granted_at is None:
                QUEUES.withdraw(turn)
        self._has_head_start = turn.granted_at is not None

    def _release_free_documents(self, turn: Turn) -> Turn:
        smaller = self._turn = QUEUES.release_free_documents(turn)
        if smaller is not turn:
            self._patience *= 2
        return smaller

    def back_off(
        self, documents: Documents, blocked_since: float, budget: WaitingBudget
    ) -> Steps[None]:
        """Wait, while keeping the turn for these documents, for a lock from outside the queue."""
        level = 1
        if self._turn is not None:
            is_long_blocked = clock.monotonic() - blocked_since > _PATIENCE
            if is_long_blocked and self._holds(documents) and documents < self._turn.documents:
                self._turn = QUEUES.replace(self._turn, documents)
                self._has_lost_turn = True  # the other queues move, but this call does not
            level = QUEUES.backoff_level(self._turn, was_too_short=self._has_backed_off)
        self._has_backed_off = True
        if documents != self._stretched_for:
            self._stretch, self._stretched_for = 0.0, documents
        # The level can come from earlier calls, so it must not multiply this call's stretch.
        schedule = backoff.WRITE_CONFLICT.stretched_by(
            self._next_stretch(budget) / 2 ** (level - 1)
        )
        yield self._pause(schedule.after(level), self._last_try_seconds)
        if self._turn is not None:
            self._turn.working_since = clock.monotonic()

    def _next_stretch(self, budget: WaitingBudget) -> float:
        """Return the seconds that the cost of the call's tries adds to its backoff's ceiling."""
        if self._turn is not None and self._turn.began_beside_holder:
            self._turn.began_beside_holder = False
            return 0.0  # the lock was probably that of the previous turn, which has ended by now
        if len(self._stretched_for) == 1 and self._last_try_seconds < _CHEAP_TRY:
            return 0.0  # a plain write in its way has already ended
        wanted = max(_FIRST_PAUSE_IN_TRIES * self._last_try_seconds, 2 * self._stretch)
        self._stretch = min(wanted, backoff.WRITE_CONFLICT.max)
        spare = max(0.0, _longest_wait(budget) - self._last_try_seconds)
        return min(self._stretch, _MAX_STRETCH_SHARE * spare)

    def pause_before_rerun(
        self, error: BaseException | None, attempt: int, attempt_seconds: float = 0.0
    ) -> Sleep:
        """Return the backoff before a rerun. After a write conflict, it is part of the call's wait.

        Args:
            error: the cause of the rerun.
            attempt: the number of the attempt that has failed.
            attempt_seconds: how long that has taken, so that slow handlers spread out.
        """
        seconds = backoff.TRANSACTION.stretched_by(attempt_seconds).after(attempt)
        has_met_conflict = self._turn is not None or bool(self._unqueued)
        if has_met_conflict and code_of(error) == Code.WRITE_CONFLICT:
            return self._pause(seconds, attempt_seconds)
        return bounded_sleep(seconds)

    def _pause(self, seconds: float, try_seconds: float) -> Sleep:
        """Return a wait for another process, cut short if the call has waited long by its end.

        Only old calls get the short wait, because a low ceiling for all calls would multiply the
        transactions. Even they keep some wait, so that they do not hammer a stuck transaction.
        """
        age = self._seconds_lost_earlier + self.seconds_lost
        aged = try_seconds * max(1.0, _FULL_AGE / max(age, _AGING_BEGINS)) ** 2
        longest = max(0.0, _AGING_BEGINS - age) + max(aged, backoff.LONG_CONFLICT.after())
        sleep = bounded_sleep(min(seconds, longest))
        self.seconds_waited += sleep.seconds
        return sleep

    def blocked_since(self, started: float) -> float:
        """Return since when a statement that began at this time has seen nobody make progress."""
        if self._blocked_statement is None or self._blocked_statement[0] != started:
            moved_at = started if self._turn is None else QUEUES.moved_at(self._turn)
            self._blocked_statement = (started, max(started, moved_at))
        return self._blocked_statement[1]

    def take_head_start(self) -> bool:
        """Return whether a rerun needs no backoff, because the calls in its way are done."""
        has_head_start, self._has_head_start = self._has_head_start, False
        return has_head_start

    def stop_waiting(self) -> None:
        """Leave the queue, but keep a turn that was granted. Thread-safe."""
        turn = self._turn
        if turn is not None and turn.granted_at is None:
            QUEUES.withdraw(turn)

    def give_up_turn(self) -> bool:
        """Let the next call go on although this one is not done; return whether it had the turn."""
        turn = self._turn
        if turn is None or turn.granted_at is None:
            return False
        QUEUES.withdraw(turn)
        return True

    def release(self, budget: WaitingBudget, *, has_finished: bool = False) -> None:
        """Pass the turn on, and report the time that was lost.

        Args:
            budget: the call's budget.
            has_finished: whether the call has got through, so that those behind it make progress.
        """
        self._bulk_documents.clear()
        namespaces, self._unqueued = self._unqueued, frozenset()
        if (turn := self._turn) is not None:
            QUEUES.withdraw(turn, has_finished=has_finished)
            self._turn = None
            self.awaited_by_rerun = frozenset()
            self._has_head_start = self._is_rerun = False
            namespaces |= _namespaces_of(turn.documents)
        if namespaces:
            self._report(budget, frozenset(map(".".join, namespaces)))

    def _report(self, budget: WaitingBudget, collections: frozenset[str]) -> None:
        self.collections |= collections
        seconds = self.seconds_lost - self._reported_seconds
        self._reported_seconds = self.seconds_lost
        label = budget.log.label
        if label is not None and events.is_observed("contended"):
            for collection in sorted(collections):
                events.emit(
                    "contended",
                    app=label.app,
                    handler=label.handler,
                    seconds=seconds,
                    collection=collection,
                )

    def _must_wait_for(self, documents: Documents, budget: WaitingBudget) -> bool:
        return not self._holds(documents) and _longest_wait(budget) > 0

    def _holds(self, documents: Documents) -> bool:
        turn = self._turn
        return turn is not None and turn.granted_at is not None and documents <= turn.documents


def _longest_wait(budget: WaitingBudget) -> float:
    timeout = remaining_timeout()  # a `pymongo.timeout` within the handler
    return min(budget.remaining, math.inf if timeout is None else timeout)


def _namespaces_of(documents: Documents) -> set[Namespace]:
    return {each.namespace for each in documents if type(each) is DocumentKey}


def documents_of(operation: Operation, command: Document) -> Documents:
    """Return a key for each write in a command, or in the bulk write that it belongs to."""
    keys: set[Hashable] = set()
    for write in all_writes_of(operation, command):
        with suppress(*CODEC_ERRORS):  # the driver reports what it cannot encode
            for selector in _selectors_of(write):
                encoded = bson.encode(selector, codec_options=operation.codec_options)
                keys.add(DocumentKey(id(operation.client), write.namespace, encoded))
    return frozenset(keys)


def _selectors_of(write: WriteOperation) -> Iterator[Document]:
    """Yield what identifies the documents, without conditions such as "enough is in stock"."""
    if write.kind == "insert":
        if "_id" in write.statement:
            yield {"_id": write.statement["_id"]}
        return
    query = write.statement["q"]
    if not isinstance(query, Mapping):
        return  # the server rejects it
    equalities = {
        name: query[name]
        for name in sorted(query)
        if not str(name).startswith("$") and not _is_condition(query[name])
    }
    if "_id" in equalities:
        yield {"_id": equalities["_id"]}
    elif _is_condition(query.get("_id")) and "$in" in query["_id"]:
        yield from ({"_id": each} for each in query["_id"]["$in"])
    else:
        yield equalities or query


def _is_condition(value: object) -> bool:
    return isinstance(value, Mapping) and str(next(iter(value), "")).startswith("$")
