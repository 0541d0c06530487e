"""Keeps account of a poll's reserve for the poll settings, which cannot see when a poll begins.

A call that outlasts the time kept for it borrows the rest from the reserve. That loan counts
against every later call that may belong to the same poll. Two facts prove that a poll has come in
between: an interval has passed, or the caller has since worked on as many messages as a poll has.

All threads and tasks share the loans, because a loop may hand each message to another one. Each
counts only its own messages, because the others may serve another consumer, or web requests.
"""

from __future__ import annotations

import math
import threading
from bisect import bisect_right
from collections import deque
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
