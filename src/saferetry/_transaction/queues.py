"""The queues in which this process's calls wait for documents that they all write.

A queue exists only from a write conflict until nobody needs the document. The server still decides
who may write: a turn only keeps calls from sending what is bound to fail.

A call asks for all its documents at once and holds nothing while it waits. Tickets order all
requests, so the oldest one is always next and there is no deadlock. If one document keeps it
waiting, it lets younger calls use the others.
"""

from __future__ import annotations

import bisect
import math
import os
import threading
from collections.abc import Hashable, Iterable
from dataclasses import dataclass, field
from itertools import count
from operator import attrgetter

from saferetry._base import backoff, clock
from saferetry._base.steps import Wakeup

Documents = frozenset[Hashable]

# After this many seconds the next call tries too, so that a stuck handler does not block a document
# for longer than the server lets it.
_LEASE = 10.0

# At this level the backoff has reached its maximum.
_MAX_LEVEL = 1 + math.ceil(
    math.log2(backoff.WRITE_CONFLICT.max / backoff.WRITE_CONFLICT.multiplier)
)
_LEVEL_PER_SUCCESS = 0.5  # so the level settles where every second call backs off in vain
_LEVEL_LIFETIME = 10.0  # seconds
_MAX_LEVELS = 1_000


@dataclass(slots=True, eq=False)
class Turn:
    """A call's request for some documents.

    Attributes:
        ticket: its place in every queue.
        call: the call's label, which is equal for calls with one idempotency key.
        documents: what it needs.
        level_key: names the documents for which the call last had to back off.
        wakeup: set when it is granted or withdrawn.
        granted_at: the monotonic time since which it has had the documents; None before and after.
        is_withdrawn: whether it has left the queues.
        is_duplicate: whether a call with the same key has finished while it waited.
    """

    ticket: int
    call: str
    documents: Documents
    level_key: int | None = None
    wakeup: Wakeup = field(default_factory=Wakeup)
    granted_at: float | None = None
    is_withdrawn: bool = False
    is_duplicate: bool = False


@dataclass(slots=True)
class _Queue:
    moved_at: float
    holder: Turn | None = None
    waiting: list[Turn] = field(default_factory=list)  # by ticket


class DocumentQueues:
    """First come, first served for each document. Thread-safe.

    Attributes:
        by_document: the queues. It is empty, and so cheap to ask, unless calls have conflicted.
    """

    def __init__(self) -> None:
        self._tickets = count()
        self.reset()

    def reset(self) -> None:
        """Forget all turns, as a forked process must: their threads are not in it."""
        self._lock = threading.RLock()
        self.by_document: dict[Hashable, _Queue] = {}
        self._levels: dict[int, tuple[float, float]] = {}  # with the time, by the documents' hash

    def request(self, call: str, documents: Documents, previous: Turn | None) -> Turn:
        """Ask for documents, in addition to those of the call's previous turn and in its place."""
        with self._lock:
            if previous is None:
                return self._enqueue(Turn(next(self._tickets), call, documents), None)
            return self.replace(previous, documents | previous.documents)

    def replace(self, previous: Turn, documents: Documents) -> Turn:
        """Ask for just these documents, in the place of the call's previous turn."""
        turn = Turn(previous.ticket, previous.call, documents, level_key=previous.level_key)
        turn.is_duplicate = previous.is_duplicate
        return self._enqueue(turn, previous)

    def release_free_documents(self, turn: Turn) -> Turn:
        """Return a waiting turn without the documents for which nobody is ahead of it."""
        with self._lock:
            if turn.wakeup.is_set:
                return turn
            taken = frozenset(
                document
                for document in turn.documents & self.by_document.keys()
                if self.by_document[document].holder is not None
                or self.by_document[document].waiting[:1] != [turn]
            )
            return self.replace(turn, taken) if taken and taken != turn.documents else turn

    def _enqueue(self, turn: Turn, previous: Turn | None) -> Turn:
        with self._lock:
            try:
                for document in turn.documents:
                    queue = self.by_document.setdefault(document, _Queue(clock.monotonic()))
                    bisect.insort(queue.waiting, turn, key=attrgetter("ticket"))
                if previous is not None:
                    self.withdraw(previous)
                self._grant(turn.documents)
            except BaseException:  # from a signal handler; nobody else knows the turn yet
                self.withdraw(turn)
                raise
            return turn

    def withdraw(self, turn: Turn, *, has_finished: bool = False) -> None:
        """Give up a turn or a place, and let the next calls go on. Idempotent.

        Args:
            turn: the request.
            has_finished: whether the call has had its turn and is done, so that the queue moves.
        """
        with self._lock:
            for queue in self._queues_of(turn.documents):
                if has_finished:
                    queue.moved_at = clock.monotonic()
                    for other in queue.waiting:
                        other.is_duplicate |= other.call == turn.call
                if queue.holder is turn:
                    queue.holder = None
                elif not turn.is_withdrawn and turn in queue.waiting:
                    queue.waiting.remove(turn)
            if has_finished:
                self._change_level(turn, -_LEVEL_PER_SUCCESS)
            turn.granted_at = None
            turn.is_withdrawn = True
            turn.wakeup.set()
            self._grant(turn.documents)

    def end_expired_turns(self, waiter: Turn) -> None:
        """Withdraw the turns that have kept this one waiting for longer than their lease."""
        with self._lock:
            for queue in self._queues_of(waiter.documents):
                if (holder := queue.holder) is None:
                    continue
                if holder.granted_at is None or clock.monotonic() - holder.granted_at > _LEASE:
                    self.withdraw(holder)
            self._grant(waiter.documents)  # a signal handler may have cut a withdrawal short

    def moved_at(self, turn: Turn) -> float:
        """Return the monotonic time at which one of a turn's queues last moved, or began.

        That also counts for its other queues, where calls may be waiting only for this one.
        """
        with self._lock:
            queues = self._queues_of(turn.documents)
            latest = max((queue.moved_at for queue in queues), default=0.0)
            for queue in queues:
                queue.moved_at = latest
            return latest

    def backoff_level(self, turn: Turn, *, was_too_short: bool) -> int:
        """Return the attempt number for the backoff behind another process or client.

        It carries over from call to call. However many processes compete, each therefore slows down
        until most of its attempts succeed.

        Args:
            turn: the turn that has met a write conflict.
            was_too_short: whether it has backed off before.
        """
        with self._lock:
            turn.level_key = hash(turn.documents)
            return round(self._change_level(turn, 1.0 if was_too_short else 0.0))

    def _change_level(self, turn: Turn, change: float) -> float:
        now = clock.monotonic()
        key = hash(turn.documents) if turn.level_key is None else turn.level_key
        level, changed_at = self._levels.pop(key, (1.0, now))
        if now - changed_at > _LEVEL_LIFETIME:
            level = 1.0
        level = min(max(1.0, level + change), _MAX_LEVEL)
        if level > 1.0:
            self._levels[key] = (level, now)
            if len(self._levels) > _MAX_LEVELS:
                del self._levels[next(iter(self._levels))]
        return level

    def _queues_of(self, documents: Iterable[Hashable]) -> list[_Queue]:
        return [self.by_document[each] for each in documents if each in self.by_document]

    def _grant(self, documents: Documents) -> None:
        """Grant the turns that are now first in all their queues, and drop the empty queues."""
        candidates = set()
        for document in documents & self.by_document.keys():
            queue = self.by_document[document]
            if queue.holder is None and queue.waiting:
                candidates.add(queue.waiting[0])
            elif queue.holder is None:
                del self.by_document[document]
        for turn in candidates:
            queues = self._queues_of(turn.documents)
            if all(queue.holder is None and queue.waiting[:1] == [turn] for queue in queues):
                for queue in queues:
                    queue.holder = queue.waiting.pop(0)
                turn.granted_at = clock.monotonic()
                turn.wakeup.set()


QUEUES = DocumentQueues()

if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=QUEUES.reset)
