"""Sharing the workers among the partitions, one batch at a time.

A handler cannot be interrupted, and may take half a minute to find that what it needs is still
down. Partitions that retry therefore get only a part of the workers, and of their time.
"""

import math
import threading
from collections import deque
from collections.abc import Callable, Iterable

from saferetry._base import backoff, clock
from saferetry._worker.consumer.processing.partition import Partition

_SCAN_INTERVAL = 0.05  # seconds after which the end of a pause, or of the run, is noticed


class Scheduler:
    """Gives each partition that has work to one worker, round-robin. Thread-safe.

    One idle worker watches the partitions, and the others sleep until it has found some work.

    Args:
        partitions: Returns the partitions that have started.
        workers: The number of threads that call `take`.
        stopping: Makes `take` return None.
        has_primary: Returns whether MongoDB can be written to.
    """

    def __init__(
        self,
        partitions: Callable[[], Iterable[Partition]],
        workers: int,
        stopping: threading.Event,
        has_primary: Callable[[], bool],
    ) -> None:
        self._partitions = partitions
        self._workers = workers
        self._stopping = stopping
        self._has_primary = has_primary
        self._changed = threading.Condition()
        # A partition with work is in one of the queues, or has been taken.
        self._healthy: deque[Partition] = deque()
        self._retrying: deque[Partition] = deque()
        self._queued: set[Partition] = set()
        self._taken_at: dict[Partition, float] = {}
        self._taken_for_retry: set[Partition] = set()
        self._retries_due = -math.inf
        self._scan_due = -math.inf
        self._has_watcher = False

    def wake(self) -> None:
        """Note that messages have arrived."""
        with self._changed:
            self._scan_due = -math.inf
            self._changed.notify()

    def take(self) -> Partition | None:
        """Wait for a partition, which must be given back. Return None once the run stops."""
        with self._changed:
            while not self._stopping.is_set():
                self._scan()
                if (partition := self._next()) is not None:
                    if self._queued or not self._has_watcher:
                        self._changed.notify()
                    return partition
                self._wait()
            self._changed.notify_all()
            return None

    def give_back(self, partition: Partition) -> None:
        """Free a worker. If it lost time while others waited, they get as much without retries."""
        with self._changed:
            now = clock.monotonic()
            # Without a primary no partition could have done better, and all must resume promptly.
            is_lost = partition.is_retrying and self.is_worker_needed() and self._has_primary()
            seconds = now - self._taken_at.pop(partition)
            if is_lost and self._healthy:
                due = now + min(seconds, backoff.PARTITION.max)
                self._retries_due = max(self._retries_due, due)
            self._taken_for_retry.discard(partition)
            self._offer(partition)

    def is_worker_needed(self) -> bool:
        """Return whether a partition is waiting for a worker."""
        if self._stopping.is_set():  # no further batch begins
            return False
        with self._changed:
            self._scan()
            if len(self._taken_at) < self._workers:
                return bool(self._retrying) and not self._has_worker_for_retry
            return bool(self._queued)

    @property
    def _has_worker_for_retry(self) -> bool:
        """Whether a retry may start. Of several workers, one is kept for healthy partitions."""
        return len(self._taken_for_retry) < max(1, self._workers - 1)

    def _scan(self) -> None:
        now = clock.monotonic()
        if now >= self._scan_due:
            self._scan_due = now + _SCAN_INTERVAL
            for partition in self._partitions():
                self._offer(partition)

    def _offer(self, partition: Partition) -> None:
        if partition not in self._queued and partition not in self._taken_at and partition.has_work:
            self._queued.add(partition)
            (self._retrying if partition.is_retrying else self._healthy).append(partition)

    def _next(self) -> Partition | None:
        now = clock.monotonic()
        if self._retrying and self._has_worker_for_retry and now >= self._retries_due:
            partition = self._retrying.popleft()
            self._taken_for_retry.add(partition)
        elif self._healthy:
            partition = self._healthy.popleft()
        else:
            return None
        self._queued.remove(partition)
        self._taken_at[partition] = now
        return partition

    def _wait(self) -> None:
        if self._has_watcher:
            self._changed.wait()
            return
        self._has_watcher = True
        self._changed.wait(_SCAN_INTERVAL)
        self._has_watcher = False
