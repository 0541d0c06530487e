"""How long a record is tried."""

from __future__ import annotations

import time
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import pymongo

from saferetry import _driver

_MOST_RENEWALS = 10  # times its patience that a record may wait for others in all


class Patience:
    """How long a record may go on without progress. Thread-safe.

    Attributes:
        seconds: how long it may take without progress, and how long an error of the handler's own is a reason to run again.
        is_over: whether it was ended before its time.
        slow: how many statements were stopped for their time. Each doubles the socket timeout, or a slow one would never end.
    """

    def __init__(self, seconds: float) -> None:
        left = _driver.time_left()  # of a `pymongo.timeout` around the record
        longest = _MOST_RENEWALS * seconds
        self.seconds, self._latest = (
            seconds,
            time.monotonic() + (longest if left is None else min(left, longest)),
        )
        self.is_over, self.slow = False, 0
        self.renew()

    def renew(self) -> None:
        """Begin anew: something moves."""
        if not self.is_over:
            self._until = min(self._latest, time.monotonic() + self.seconds)

    def end(self) -> None:
        """Let no further execution begin."""
        self.is_over, self._until = True, 0.0

    def more_time(self, socket_timeout: float | None) -> AbstractContextManager[Any]:
        """Give a statement more than the socket timeout where that was not enough before."""
        if not (socket_timeout and self.slow):
            return nullcontext()
        return pymongo.timeout(max(socket_timeout, min(socket_timeout * 2**self.slow, self.left)))

    @property
    def left(self) -> float:
        """Seconds, never below 0."""
        return max(0.0, self._until - time.monotonic())
