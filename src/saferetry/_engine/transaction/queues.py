"""The queues in which this process's calls wait for documents that they all write.

The server does not make a transaction wait for a locked document, but aborts it. If 400 calls all
increment one total, one commits and 399 start again, and so on, which takes thousands of
transactions. After the first conflict, the calls therefore line up. One has the *turn* and writes,
while the others sleep until it has finished. The 400 calls then need about 400 transactions.

The server still decides who may write, and a turn only keeps calls from sending what is bound to
fail. That is a guess, because two filters that look alike may select different documents, and
because a conflict may not recur. From time to time, the first waiter therefore tries its write
while another call has the turn. If the write gets through, the queue is *open* until the next
conflict: no call joins it, and each waiter starts once the previous one has written.

The queues cannot deadlock. A call asks for all its documents at once, and holds no lock while it
waits. All queues have the same order, so some call is always next. If one document keeps a call
waiting, it lets younger calls use its other documents meanwhile.

Only the first waiter of a queue watches the time. The others sleep until they are first.
"""

import bisect
import math
import threading
from collections.abc import Hashable, Iterable
from dataclasses import dataclass, field
from itertools import count
from operator import attrgetter

from saferetry._base import backoff, clock
from saferetry._base.forks import reset_after_fork
from saferetry._base.steps import Wakeup

Documents = frozenset[Hashable]

# After this many seconds the next call tries too, so that a stuck handler does not block a document
# for longer than the server lets it.
_LEASE = 10.0

# The seconds between two tries beside a holder, which double. A try in vain costs a transaction.
_FIRST_PAUSE = 0.05
_LONGEST_PAUSE = 1.0

# The seconds after which a commit has probably released its locks, and only waits for the majority.
# The network does not count, because the next call's write takes the same way.
_LOCAL_COMMIT = 0.01

_TURN_MARGIN = 1.25  # turns vary, and one that a deadline cuts short is lost to every call
_CHECK_INTERVAL = 1.0  # seconds, in case a signal handler has cut a withdrawal short

# At this level the backoff has reached its maximum.
_MAX_LEVEL = 1 + math.ceil(
    math.log2(backoff.WRITE_CONFLICT.max / backoff.WRITE_CONFLICT.multiplier)
)
_LEVEL_PER_SUCCESS = 0.5  # so the level settles where every second call backs off in vain
_LEVEL_LIFETIME = 10.0  # seconds
_MAX_LEVELS = 1_000

_RANK = attrgetter("rank")


@dataclass(frozen=True, slots=True)
class Caller:
    """What the queues know about a call.

    Attributes:
        label: is equal for calls with one idempotency key.
        expires: the monotonic time after which it cannot commit.
        is_rerun: whether its handler has had to start over.
    """

    label: str
    expires: float = math.inf
    is_rerun: bool = False


@dataclass(slots=True, eq=False)
class Turn:
    """A call's request for some documents. All times are monotonic.

    Attributes:
        ticket: its place in every queue.
        caller: the call.
        documents: what it needs.
        level_key: names the documents for which the call last had to back off.
        wakeup: set when it is granted or withdrawn, or must look at its queues before `wakes_at`.
        wakes_at: when it will look at its queues of its own accord.
        granted_at: since when it has had the documents; None before and after.
        working_since: when it was granted, or last ended a backoff.
        began_beside_holder: whether it was granted before another turn had ended, and has not
            backed off since.
        has_written: whether the server has answered its writes of all the documents.
        only_reads: whether it has written to none of their collections.
        committing_since: when it sent its commit.
        is_late: whether it has gone to the back, for having less time left than a turn takes.
        is_withdrawn: whether it has left the queues.
        is_duplicate: whether a call with the same key has had its turn while it waited.
    """

    ticket: int
    caller: Caller
    documents: Documents
    level_key: int | None = None
    wakeup: Wakeup = field(default_factory=Wakeup)
    wakes_at: float = math.inf
    granted_at: float | None = None
    working_since: float = 0.0
    began_beside_holder: bool = False
    has_written: bool = False
    only_reads: bool = True
    committing_since: float | None = None
    is_late: bool = False
    is_withdrawn: bool = False
    is_duplicate: bool = False

    @property
    def is_waiting(self) -> bool:
        """Whether it is neither granted nor withdrawn."""
        return self.granted_at is None and not self.is_withdrawn

    @property
    def rank(self) -> tuple[bool, float, int]:
        """The order of all queues: by ticket, and then the late calls by the time they have."""
        return (self.is_late, -self.caller.expires if self.is_late else 0.0, self.ticket)

    @property
    def ends_at(self) -> float:
        """When a holder loses the turn."""
        if self.granted_at is None:  # a signal handler has cut its withdrawal short
            return -math.inf
        return min(self.granted_at + _LEASE, self.caller.expires)


@dataclass(slots=True)
class _Pause:
    """The time until the next try."""

    ends_at: float = -math.inf
    seconds: float = _FIRST_PAUSE

    def begin(self) -> None:
        self.ends_at = clock.monotonic() + self.seconds

    def begin_longer(self) -> None:
        self.seconds = min(2 * self.seconds, _LONGEST_PAUSE)
        self.begin()


@dataclass(slots=True)
class _Queue:
    """The calls that need one document.

    Attributes:
        moved_at: the monotonic time at which it began, or a call last got through.
        holders: the granted turns, oldest first.
        waiting: the other turns, by rank.
        width: how many calls may hold it at once without a try. It grows with each that finishes
            without writing, as the reruns do that find a document which they had meant to create.
        is_open: whether a try has got through since the last conflict.
        trying: the turn that was last granted as a try.
        pause: keeps the tries apart.
        following: the turn that was last granted while a commit was under way.
        commit_pause: keeps those apart if they fail, as when a commit spans several shards.
        turn_seconds: how long recent turns have taken.
        commit_seconds: how long the last commit has taken.
    """

    moved_at: float
    holders: list[Turn] = field(default_factory=list)
    waiting: list[Turn] = field(default_factory=list)
    width: int = 1
    is_open: bool = False
    trying: Turn | None = None
    pause: _Pause = field(default_factory=_Pause)
    following: Turn | None = None
    commit_pause: _Pause = field(default_factory=_Pause)
    turn_seconds: float = 0.0
    commit_seconds: float = math.inf

    def admits_at(self, turn: Turn) -> float:
        """Return the monotonic time from which a waiting turn may have the document.

        Waiters are let in gradually, even if the queue is open or its holders have only read. If
        all started at once and did still conflict, thousands of transactions could fail.

        The next call may start while the holder's commit waits for the majority, because the locks
        are probably gone by then. A wrong guess costs one conflict. Committing with `w=1` first
        would avoid the guess, but adds a command, and a rollback could come between the two
        commits.
        """
        if self.waiting[:1] != [turn]:
            return math.inf
        if any(holder.caller.label == turn.caller.label for holder in self.holders):
            return math.inf  # it would repeat that call's work
        if len(self.holders) < self.width:
            return -math.inf
        if turn.caller.is_rerun:
            return math.inf  # it would read what the holder is changing
        last = self.holders[-1]
        if self.is_open and (last.has_written or last.committing_since is not None):
            return -math.inf
        # Waking the waiter for a commit that is about to end would only slow the holder down.
        if last.committing_since is not None and self.commit_seconds > _LOCAL_COMMIT:
            return max(last.committing_since + _LOCAL_COMMIT, self.commit_pause.ends_at)
        return self.pause.ends_at if last.has_written else math.inf

    def admit_first(self) -> None:
        """Make the first waiter a holder."""
        turn = self.waiting.pop(0)
        turn.began_beside_holder |= bool(self.holders)
        is_beside = len(self.holders) >= self.width and not self.is_open
        if is_beside and self.holders[-1].committing_since is None:
            self.trying = turn
            self.pause.begin_longer()
        elif is_beside:  # the locks may be gone, so getting through proves nothing about the queue
            self.following = turn
            self.commit_pause.begin_longer()
        self.holders.append(turn)

    def on_written(self, turn: Turn) -> None:
        """Open the queue if this was a try."""
        self.width = 1
        if turn is self.following:
            self.commit_pause = _Pause()
        if turn is not self.trying:
            return
        self.is_open = True
        # Otherwise it may just have come after the commit, which must not make tries frequent.
        if any(each is not turn and each.committing_since is None for each in self.holders):
            self.pause = _Pause()

    def remove_holder(self, turn: Turn, *, has_finished: bool) -> None:
        """End a turn, and learn from it."""
        self.holders.remove(turn)
        now = clock.monotonic()
        if has_finished or now >= turn.caller.expires:
            self.turn_seconds = max(now - turn.working_since, self.turn_seconds / 2)
        if turn.committing_since is not None:
            self.commit_seconds = now - turn.committing_since
        if has_finished and turn.only_reads:
            self.width += 1

    def on_conflict(self) -> None:
        """Make calls wait for each other again."""
        self.width = 1
        self.is_open = False
        self.trying = None
        self.pause.begin()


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

    def closed_among(self, documents: Documents) -> Documents:
        """Return the documents for which a call must take a turn."""
        with self._lock:
            queued = documents & self.by_document.keys()
            return frozenset(each for each in queued if not self.by_document[each].is_open)

    def request(self, caller: Caller, documents: Documents, previous: Turn | None) -> Turn:
        """Ask for documents, in addition to those of the call's previous turn and in its place."""
        with self._lock:
            if previous is None:
                return self._enqueue(Turn(next(self._tickets), caller, documents), None)
            previous.caller = caller
            return self.replace(previous, documents | previous.documents)

    def replace(self, previous: Turn, documents: Documents) -> Turn:
        """Ask for just these documents, in the place of the call's previous turn."""
        turn = Turn(previous.ticket, previous.caller, documents, level_key=previous.level_key)
        turn.is_duplicate = previous.is_duplicate
        return self._enqueue(turn, previous)

    def release_free_documents(self, turn: Turn) -> Turn:
        """Return a waiting turn without the documents for which nobody is ahead of it."""
        with self._lock:
            if not turn.is_waiting:
                return turn
            taken = frozenset(
                document
                for document in turn.documents & self.by_document.keys()
                if self.by_document[document].holders
                or self.by_document[document].waiting[:1] != [turn]
            )
            return self.replace(turn, taken) if taken and taken != turn.documents else turn

    def _enqueue(self, turn: Turn, previous: Turn | None) -> Turn:
        with self._lock:
            try:
                for document in turn.documents:
                    if document not in self.by_document:
                        self.by_document[document] = _Queue(clock.monotonic())
                        self.by_document[document].pause.begin()
                    queue = self.by_document[document]
                    queue.is_open &= not turn.caller.is_rerun  # or new calls would overtake it
                    bisect.insort(queue.waiting, turn, key=_RANK)
                if previous is not None:
                    self.withdraw(previous)
                self._grant(turn.documents)
            except BaseException:  # from a signal handler; nobody else knows the turn yet
                self.withdraw(turn)
                raise
            return turn

    def on_conflict(self, documents: Documents, turn: Turn | None) -> None:
        """Close these documents' queues. The call with this turn, if any, has lost its locks."""
        with self._lock:
            if turn is not None:
                turn.has_written = False
                turn.committing_since = None
            for queue in self._queues_of(documents):
                queue.on_conflict()

    def on_written(self, turn: Turn) -> None:
        """Note that a holder has written all its documents, so that a waiter can try beside it."""
        with self._lock:
            turn.has_written = True
            turn.only_reads = False
            for queue in self._queues_of(turn.documents):
                queue.on_written(turn)
            self._grant(turn.documents)

    def on_commit(self, turn: Turn) -> None:
        """Note that a holder is about to send its commit."""
        with self._lock:
            turn.committing_since = clock.monotonic()
            self._grant(turn.documents)

    def has_company(self, turn: Turn, documents: Documents) -> bool:
        """Return whether another call holds one of these documents too."""
        with self._lock:
            queues = self._queues_of(documents)
            return any(holder is not turn for queue in queues for holder in queue.holders)

    def withdraw(self, turn: Turn, *, has_finished: bool = False) -> None:
        """Give up a turn or a place, and let the next calls go on. Idempotent.

        Args:
            turn: the request.
            has_finished: whether the call has had its turn and is done, so that the queue moves.
        """
        with self._lock:
            now = clock.monotonic()
            for queue in self._queues_of(turn.documents):
                if has_finished:
                    queue.moved_at = now
                # A holder that finds its work done steps aside before it finishes.
                if has_finished or turn in queue.holders:
                    for other in queue.waiting:
                        other.is_duplicate |= other.caller.label == turn.caller.label
                if turn in queue.holders:
                    queue.remove_holder(turn, has_finished=has_finished)
                elif not turn.is_withdrawn and turn in queue.waiting:
                    queue.waiting.remove(turn)
            if has_finished:
                self._change_level(turn, -_LEVEL_PER_SUCCESS)
            turn.granted_at = None
            turn.is_withdrawn = True
            turn.wakeup.set()
            self._grant(turn.documents)

    def check(self, waiter: Turn) -> float:
        """Do what is due in a waiter's queues, and return the seconds for which it may sleep.

        Its `wakeup` is renewed, and is set if it must look earlier.
        """
        with self._lock:
            now = clock.monotonic()
            for queue in self._queues_of(waiter.documents):
                for holder in [each for each in queue.holders if each.ends_at <= now]:
                    self.withdraw(holder)
            self._grant(waiter.documents)
            if not waiter.is_waiting:
                return 0.0
            waiter.wakeup = Wakeup()
            waiter.wakes_at = self._next_check(waiter)
            return max(0.0, waiter.wakes_at - now)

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
        """Grant the turns that all their queues admit now, and drop the empty queues.

        A call with less time left than a turn takes goes to the back. Under overload the oldest
        call has the least time, so serving strictly by age would make every call miss its deadline.
        """
        for document in documents & self.by_document.keys():
            if not (self.by_document[document].holders or self.by_document[document].waiting):
                del self.by_document[document]
        now = clock.monotonic()
        candidates = self._first_waiters(documents)
        while candidates:
            turn = candidates.pop()
            queues = self._queues_of(turn.documents)
            seconds_needed = _TURN_MARGIN * max(queue.turn_seconds for queue in queues)
            if not turn.is_late and turn.caller.expires - now < seconds_needed:
                turn.is_late = True
                for queue in queues:
                    queue.waiting.remove(turn)
                    bisect.insort(queue.waiting, turn, key=_RANK)
            elif all(queue.admits_at(turn) <= now for queue in queues):
                for queue in queues:
                    queue.admit_first()
                turn.granted_at = turn.working_since = now
                turn.wakeup.set()
            else:
                if not turn.wakeup.is_set and self._next_check(turn) < turn.wakes_at:
                    turn.wakeup.set()
                continue
            candidates |= self._first_waiters(turn.documents)

    def _first_waiters(self, documents: Documents) -> set[Turn]:
        return {queue.waiting[0] for queue in self._queues_of(documents) if queue.waiting}

    def _next_check(self, waiter: Turn) -> float:
        """Return the monotonic time at which something is due that no other call will notice."""
        queues = self._queues_of(waiter.documents)
        led = [queue for queue in queues if queue.waiting[:1] == [waiter]]
        if not led:
            return math.inf
        now = clock.monotonic()
        admitted_at = max(queue.admits_at(waiter) for queue in queues)
        next_try = max(queue.pause.ends_at for queue in led)
        if admitted_at == math.inf and next_try > now:
            admitted_at = next_try  # so that the holder's write does not have to wake it
        return min(
            now + _CHECK_INTERVAL,
            admitted_at,
            *(holder.ends_at for queue in led for holder in queue.holders),
        )


QUEUES = DocumentQueues()

reset_after_fork(QUEUES.reset)
