"""Lets the batches of one process take turns if they have an idempotency key in common.

Only one of two such batches can commit. The other would learn that from its last statement, repeat
all its writes, and could then lose again to the next batch. If it waits before it looks up its
keys, it finds the winner's records instead, and runs once.

The wait only saves work. A batch that stops waiting, or one in another process, races as before.
"""

import threading
from collections.abc import Iterator, Set
from contextlib import contextmanager

from saferetry._base import clock


class KeysInFlight:
    """The keys of the batches that a process is running. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._batches: dict[threading.Event, tuple[str, Set[str]]] = {}  # by the event of their end
        self._latest_seconds: dict[str, float] = {}  # how long a batch has run, by its keys' name

    @contextmanager
    def turn(self, name: str, keys: Set[str], patience: float) -> Iterator[bool]:
        """Wait for the earlier batches that have one of these keys, and yield whether any did.

        No batch waits for a later one, so there is no deadlock, and none is passed over.
        Nor does it wait while batches take longer than `patience`, because it would race anyway.

        Args:
            name: The name under which the keys are recorded.
            keys: Those of the batch that runs in the block.
            patience: The longest wait in seconds, because a stuck batch must not hold up others.
        """
        ended = threading.Event()
        with self._lock:
            is_worth_waiting = self._latest_seconds.get(name, 0.0) <= patience
            rivals = [
                rival
                for rival, (its_name, its_keys) in self._batches.items()
                if is_worth_waiting and its_name == name and not keys.isdisjoint(its_keys)
            ]
            self._batches[ended] = (name, keys)
        started_at = clock.monotonic()
        try:
            deadline = started_at + patience
            for rival in rivals:
                rival.wait(max(0.0, deadline - clock.monotonic()))
            started_at = clock.monotonic()
            yield bool(rivals)
        finally:
            with self._lock:
                del self._batches[ended]
                self._latest_seconds[name] = clock.monotonic() - started_at
            ended.set()
