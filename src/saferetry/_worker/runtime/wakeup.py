"""Lets a loop that polls react at once to what happens in its own process."""

import threading
from contextlib import suppress

from saferetry._base import clock


class Wakeup:
    """Ends one thread's current or next wait.

    It is a bare lock, because setting an `Event` can block: in a signal handler, or in a child that
    was forked while another thread was using it.
    """

    def __init__(self) -> None:
        self._unset = threading.Lock()
        self._unset.acquire()

    def set(self) -> None:
        """End the wait. Thread-safe, and never blocks."""
        with suppress(RuntimeError):  # it is set already
            self._unset.release()

    def wait(self, seconds: float) -> bool:
        """Wait at most this long, and return whether it was set since the last wait."""
        return self._unset.acquire(timeout=max(0.0, seconds))


class PollPause:
    """The pause between a loop's polls, which a wake-up cuts short. For one thread at a time.

    What is cut from one pause is added to the next, where no wake-up can end it. A wake-up thus
    only brings a poll forward, and any number of them adds no load to a server.

    Args:
        wakeup: Is set when a poll would find something, and after `stopping`.
        stopping: Ends any part of a pause.
    """

    def __init__(self, wakeup: Wakeup, stopping: threading.Event) -> None:
        self._wakeup = wakeup
        self._stopping = stopping
        self._owed = 0.0  # seconds

    def wait(self, seconds: float) -> None:
        """Wait out the rest of the previous pause, and then at most this long."""
        if self._stopping.wait(self._owed):
            return
        until = clock.monotonic() + seconds
        was_woken = self._wakeup.wait(seconds)
        rest = min(seconds, until - clock.monotonic())  # freezegun can set even this clock back
        self._owed = max(0.0, rest) if was_woken else 0.0
