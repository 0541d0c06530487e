"""Keeps account of a poll's reserve for the poll settings, which cannot see when a poll begins.

A call that outlasts the time kept for it borrows the rest from the reserve. That loan counts
against every later call that may belong to the same poll. Two facts prove that a poll has come in
between: an interval has passed, or the caller has since worked on as many messages as a poll has.

All threads and tasks share the loans, because a loop may hand each message to another one. Each
counts only its own messages, because the others may serve another consumer, or web requests.

These accounts have a known weakness. A handler that uses up its message's time before it reaches
its bulk write borrows again in each call, and can keep the reserve empty until the process
restarts. A `PollBudget` is told of each poll, and so needs no accounts.
"""

import math
import threading
from bisect import bisect_right
from collections import deque
from typing import NamedTuple
from weakref import WeakKeyDictionary

from saferetry._base import clock
from saferetry._base.steps import current_task


class RecentUnits(threading.local):
    """The times at which each thread or task began its latest units of work, up to a full poll."""

    def __init__(self, interval: float, records: int) -> None:
        self._interval = interval
        self._records = records
        self._of_thread: deque[float] = deque(maxlen=records)
        self._of_tasks: WeakKeyDictionary[object, deque[float]] = WeakKeyDictionary()

    def add(self, units: int, began: float) -> float:
        """Count a call's units, and return the earliest time at which their poll can have begun."""
        times = self._times_of_caller()
        earliest = began - self._interval
        while times and times[0] < earliest:
            times.popleft()
        times += [began] * units
        return min(times[0], began) if len(times) == self._records else earliest

    def _times_of_caller(self) -> deque[float]:
        task = current_task()
        if task is None:
            return self._of_thread
        return self._of_tasks.setdefault(task, deque(maxlen=self._records))


class _Failure(NamedTuple):
    began: float
    borrowing_since: float
    ended: float
    has_grown: bool


class FailedCalls(threading.local):
    """Each thread's failed calls that may belong to its current poll.

    Here the operations by which a call has grown are no proof that a poll has come.

    Attributes:
        exist: whether there are any.
        has_any_grown: whether one began with a single unit, and grew by a bulk write.
        borrowed: the seconds for which at least one of them ran beyond the time kept for it.
    """

    exist = False
    has_any_grown = False
    borrowed = 0.0

    def __init__(self, interval: float, records: int) -> None:
        self._records = records
        self._later_units = RecentUnits(interval, records)
        self._failures: list[_Failure] = []  # in the order of their beginnings

    def add(self, began: float, kept: float, *, has_grown: bool) -> None:
        """Count a call that has just failed, and for which `kept` seconds were kept."""
        failure = _Failure(began, began + kept, clock.monotonic(), has_grown)
        self._keep(sorted([*self._failures, failure])[-self._records :])

    def count_call(self, units: int, began: float) -> None:
        """Note that a call begins, and forget those that cannot belong to its poll."""
        polled_at = self._later_units.add(units, began)
        if self._failures and self._failures[0].began < polled_at:
            self._keep([failure for failure in self._failures if failure.began >= polled_at])

    def _keep(self, failures: list[_Failure]) -> None:
        seconds, counted_until = 0.0, -math.inf
        for since, ended in sorted((each.borrowing_since, each.ended) for each in failures):
            if ended > (start := max(since, counted_until)):
                seconds += ended - start
                counted_until = ended
        self._failures = failures
        self.exist = bool(failures)
        self.has_any_grown = any(failure.has_grown for failure in failures)
        self.borrowed = seconds


class Loans:
    """The seconds that calls have borrowed, as a running total over time. Thread-safe.

    Attributes:
        latest: the time at which the total last grew.
    """

    def __init__(self, interval: float) -> None:
        self.latest = -math.inf
        self._memory = 2 * interval  # a call looks back one interval from its own beginning
        self._lock = threading.RLock()
        # Pairs of a time and the total from then on. Readers need no lock, because it is replaced.
        self._totals = [(-math.inf, 0.0)]

    def add(self, seconds: float, began: float) -> None:
        """Count the loan of a call that has just ended.

        The loan is added to the total as it was when the call began. Calls that wait at the same
        time delay their poll only once, and so only the longest of them counts.
        """
        with self._lock:
            totals = self._totals
            total = totals[_index_at(totals, began)][1] + seconds
            if total > totals[-1][1]:
                now = clock.monotonic()
                self._totals = [*totals[_index_at(totals, now - self._memory) :], (now, total)]
                self.latest = now

    def between(self, start: float, end: float) -> float:
        """Return the seconds borrowed by the calls that ended after `start` and by `end`."""
        totals = self._totals
        return totals[_index_at(totals, end)][1] - totals[_index_at(totals, start)][1]


def _index_at(totals: list[tuple[float, float]], time: float) -> int:
    """Return the index of the total at this time, or of the oldest one that is still known."""
    return max(bisect_right(totals, (time, math.inf)) - 1, 0)
