"""The time for which an idempotent call is retried."""

from __future__ import annotations

import time
from contextlib import AbstractContextManager, nullcontext

import pymongo

from saferetry._driver.timeouts import remaining_timeout

_MAX_EXTENSION = 10  # a budget never extends beyond this multiple of its length


class RetryBudget:
    """A deadline that progress extends, up to a limit. Thread-safe.

    An enclosing `pymongo.timeout` caps it.

    Attributes:
        seconds: how long the call may continue without progress.
        is_cancelled: whether `cancel` was called.
        timeouts: how many statements have timed out.
        longest_transaction: the longest time for which an attempt has kept a transaction open.
    """

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self.is_cancelled = False
        self.timeouts = 0
        self.longest_transaction = 0.0
        longest = _MAX_EXTENSION * seconds
        if (remaining := remaining_timeout()) is not None:
            longest = min(longest, remaining)
        self._final_deadline = time.monotonic() + longest
        self.extend()

    @property
    def remaining(self) -> float:
        """The seconds until the deadline, never negative."""
        return max(0.0, self._deadline - time.monotonic())

    def extend(self) -> None:
        """Restart the clock, because this call or one that it waits for has made progress."""
        if not self.is_cancelled:
            self._deadline = min(self._final_deadline, time.monotonic() + self.seconds)

    def cancel(self) -> None:
        """Allow no further attempt."""
        self.is_cancelled = True
        self._deadline = 0.0

    def statement_timeout(self, socket_timeout: float | None) -> AbstractContextManager[None]:
        """Double a statement's time for each earlier timeout, so that a slow one can finish."""
        if not (socket_timeout and self.timeouts):
            return nullcontext()
        doubled = socket_timeout * 2**self.timeouts
        return pymongo.timeout(max(socket_timeout, min(doubled, self.remaining)))
