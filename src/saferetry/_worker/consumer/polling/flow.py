"""When partitions are paused and resumed, so that a backlog is downloaded about once.

A pause voids whatever librdkafka holds of the partition. Its queue is therefore kept short, and a
partition is paused only when that queue has just been emptied into the buffers. One fetch can bring
tens of thousands of messages, so many partitions with a backlog fetch in rotation.
"""

import math
from collections.abc import Collection

from saferetry._base import clock
from saferetry._worker.consumer.polling.fetcher import Fetcher
from saferetry._worker.consumer.processing.buffer import BufferPool

_STARTS_AT_A_TIME = 4  # of partitions with a backlog; the broker would always prefer the same ones
# Handlers that take less than this part of the pool in that many seconds are slow. Their partitions
# would wait too long to fetch, so each gets a share of the pool, and downloads the rest again.
_SLOW_USAGE = 0.01
_SLOW_INTERVAL = 3.0


class FlowControl:
    """Decides which partitions fetch. For the polling thread.

    Attributes:
        pool: The totals of the partitions' buffers.
    """

    def __init__(self, workers: int) -> None:
        self.pool = BufferPool()
        self._workers = workers
        self._receivers: set[Fetcher] = set()  # since librdkafka's queue was last empty
        self._urgent: set[Fetcher] = set()  # resumed although the pool has no room
        self._is_slow = False
        self._rated_at = clock.monotonic()
        self._drained_then = 0.0

    def on_received(self, fetcher: Fetcher) -> None:
        """Note that a partition has got a message, or has reached its end."""
        self._receivers.add(fetcher)

    def forget(self, fetchers: Collection[Fetcher]) -> None:
        """Leave partitions alone that are no longer assigned."""
        self._receivers.difference_update(fetchers)
        self._urgent.difference_update(fetchers)

    def pause_full(self, fetchers: Collection[Fetcher]) -> None:
        """Pause what should fetch no more. librdkafka's queue must be empty."""
        self._urgent -= self._receivers
        is_crowded = self.pool.is_crowded
        for fetcher in fetchers if is_crowded else self._receivers:
            if not fetcher.is_fetching or fetcher in self._urgent:
                continue
            is_full = self.pool.is_full(fetcher.partition.buffer)
            if is_full or (is_crowded and self._has_backlog(fetcher)):
                fetcher.suspend()
        self._receivers.clear()

    def choose_to_resume(self, fetchers: Collection[Fetcher]) -> list[Fetcher]:
        """Measure the buffers, and return the partitions that should start to fetch."""
        partitions = [fetcher.partition for fetcher in fetchers]
        moving = [each.buffer for each in partitions if not each.is_retrying]
        self.pool.measure(moving, [each.buffer for each in partitions if each.is_retrying])
        self._rate_handlers()
        self._urgent = {fetcher for fetcher in self._urgent if fetcher.is_fetching}

        chosen: list[Fetcher] = []
        backlogs: list[Fetcher] = []
        # These take turns among themselves, or many of them would use up all the starts.
        failing: list[Fetcher] = []
        for fetcher in fetchers:
            if not fetcher.can_start:
                continue
            if not (fetcher.has_fetched and self._has_backlog(fetcher)):
                chosen.append(fetcher)
            elif fetcher.failures.is_current:
                failing.append(fetcher)
            else:
                backlogs.append(fetcher)
        backlogs.sort(key=_claim, reverse=True)
        failing.sort(key=lambda fetcher: fetcher.failures.seconds_since_latest, reverse=True)
        if self.pool.has_room:
            return chosen + backlogs[:_STARTS_AT_A_TIME] + failing[:_STARTS_AT_A_TIME]

        starving = [fetcher for fetcher in backlogs + failing if not fetcher.partition.buffer]
        if not self._is_slow:
            has_idle_worker = sum(map(bool, moving)) < self._workers
            may_add = has_idle_worker and self.pool.has_reserve and not self._urgent
            starving = starving[: 1 if may_add else 0]
        self._urgent.update(starving)
        return chosen + starving

    def _has_backlog(self, fetcher: Fetcher) -> bool:
        return fetcher.unfetched() > self.pool.small_backlog

    def _rate_handlers(self) -> None:
        now = clock.monotonic()
        has_room = self.pool.has_room
        if has_room or now - self._rated_at > _SLOW_INTERVAL:
            self._is_slow = not has_room and self.pool.drained - self._drained_then < _SLOW_USAGE
            self._rated_at, self._drained_then = now, self.pool.drained


def _claim(fetcher: Fetcher) -> float:
    """Rank a partition: a short backlog comes first, and a long one once it has waited enough."""
    unfetched = fetcher.unfetched()
    return math.inf if unfetched == math.inf else fetcher.seconds_unserved / max(unfetched, 1)
