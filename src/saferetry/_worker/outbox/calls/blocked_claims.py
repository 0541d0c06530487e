"""Frees the claims that wait for a timer which a dead worker has locked.

A timer's transaction deletes it just before the commit. If the worker dies in between, the lock
can outlast the lease. The timer is then the call that has been due longest, so every claim waits
for it, until the server aborts the transaction after 60 to 90 seconds.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from saferetry._base import clock
from saferetry._base.log_limit import Throttle
from saferetry._client.retry.reaper import reap_abandoned
from saferetry._worker.outbox.store import OutboxStore
from saferetry._worker.runtime.background import in_background
from saferetry._worker.runtime.blocking import StepRunner
from saferetry._worker.runtime.retrying import StoppedError

# All durations are in seconds.
_BLOCKED_AFTER = 2.0
_REAP_INTERVAL = 10.0  # a slow server looks the same as a lock, and must get few searches


class ClaimWatch:
    """The claims that one run's workers are waiting for. Thread-safe.

    Args:
        store: the app's outbox.
        run_steps: runs operations on the app's client.
        stopping: ends `watch`.
    """

    def __init__(
        self, store: OutboxStore, run_steps: StepRunner, stopping: threading.Event
    ) -> None:
        self._store = store
        self._run_steps = run_steps
        self._stopping = stopping
        self._started: dict[int, float] = {}  # by thread

    @contextmanager
    def claiming(self) -> Iterator[None]:
        """Note that this thread is waiting for a claim."""
        self._started[threading.get_ident()] = clock.monotonic()
        try:
            yield
        finally:
            del self._started[threading.get_ident()]

    def watch(self) -> None:
        """Run the reaper while a claim is blocked. This needs a thread of its own."""
        searches = Throttle(_REAP_INTERVAL)
        with suppress(StoppedError):
            while not self._stopping.wait(_BLOCKED_AFTER / 2):
                now = clock.monotonic()
                blocked = now - min(self._started.copy().values(), default=now)
                if blocked > _BLOCKED_AFTER and searches.admit():
                    search = reap_abandoned(self._store.client, blocked, only_app=self._store.app)
                    self._run_steps(in_background(search))
