"""Notices slow operations with one thread for all of them, which runs only while there are any."""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context
from dataclasses import dataclass, field
from functools import partial

from saferetry._base.forks import reset_after_fork

_CHECK_INTERVAL = 0.1  # seconds


@dataclass(eq=False, slots=True)
class _Watch:
    interval: float
    on_slow: Callable[[float], None]
    # On the real clock, because the operations wait for a server. The function is looked up at
    # each use, because a test may have replaced it while this module was loaded.
    started: float = field(default_factory=lambda: time.monotonic())  # noqa: PLW0108
    reported_seconds: float = 0.0
    is_reporting: bool = False

    def check(self) -> None:
        seconds = time.monotonic() - self.started
        if seconds - self.reported_seconds >= self.interval and not self.is_reporting:
            self.reported_seconds = seconds
            self.is_reporting = True
            start_thread(partial(self._report, seconds))

    def _report(self, seconds: float) -> None:
        try:
            self.on_slow(seconds)
        finally:
            self.is_reporting = False


class Watchdog:
    """Thread-safe. It needs a thread, because a sync client in a task blocks the event loop."""

    def __init__(self) -> None:
        self._reset()
        reset_after_fork(self._reset)  # a child has neither the thread nor the operations

    def _reset(self) -> None:
        self._lock = threading.RLock()
        self._watches: set[_Watch] = set()
        self._is_running = False
        self._was_used = False  # since the latest check

    @contextmanager
    def watching(self, interval: float, on_slow: Callable[[float], None]) -> Iterator[None]:
        """Call a function in another thread for as long as the block runs.

        Args:
            interval: the seconds before the first call, and between calls.
            on_slow: gets the seconds for which the block has run.
        """
        watch = _Watch(interval, on_slow)
        try:
            with self._lock:
                self._watches.add(watch)
                self._was_used = True
                if not self._is_running:
                    start_thread(self._run)
                    self._is_running = True
            yield
        finally:
            with self._lock:
                self._watches.discard(watch)

    def _run(self) -> None:
        while watches := self._next_watches():
            for watch in watches:
                watch.check()

    def _next_watches(self) -> list[_Watch]:
        """Wait for the next check. Return no watches once a whole interval has had none."""
        while True:
            time.sleep(_CHECK_INTERVAL)
            with self._lock:
                if self._watches:
                    return list(self._watches)
                if not self._was_used:
                    self._is_running = False
                    return []
                self._was_used = False


def start_thread(work: Callable[[], None]) -> None:
    """Run a function in a daemon thread that belongs to no handler."""
    name = "saferetry-outside-write"
    threading.Thread(target=Context().run, args=(work,), name=name, daemon=True).start()
