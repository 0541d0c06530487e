"""Lets the batches of one process take turns if they have an idempotency key in common.

Only one of two such batches can commit. The other would learn that from its last statement, repeat
all its writes, and could then lose again to the next batch. If it waits before it looks up its
keys, it finds the winner's records instead, and runs once.

A key that already has a record causes no race. Otherwise one key that recurs on all partitions,
such as a heartbeat's, would make all batches take turns.

The wait only saves work. A batch that stops waiting, or one in another process, races as before.
"""

import threading
from collections.abc import Iterator, Set
from contextlib import contextmanager
from dataclasses import dataclass

from saferetry._base import clock


@dataclass(eq=False, slots=True)
class _Batch:
    """A batch with the keys that it may still record, which are none once it has ended."""

    name: str
    keys: set[str]

    def races(self, other: _Batch) -> bool:
        return self.name == other.name and not self.keys.isdisjoint(other.keys)


class KeysInFlight:
    """The keys of the batches that a process is running. Thread-safe."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._batches: list[_Batch] = []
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
        batch = _Batch(name, set(keys))
        with self._changed:
            is_worth_waiting = self._latest_seconds.get(name, 0.0) <= patience
            rivals = [each for each in self._batches if is_worth_waiting and batch.races(each)]
            self._batches.append(batch)
        started_at = clock.monotonic()
        try:
            if rivals:
                with self._changed:
                    self._changed.wait_for(lambda: not any(map(batch.races, rivals)), patience)
            started_at = clock.monotonic()
            yield bool(rivals)
        finally:
            with self._changed:
                self._batches.remove(batch)
                batch.keys.clear()
                self._latest_seconds[name] = clock.monotonic() - started_at
                self._changed.notify_all()

    def on_recorded(self, name: str, keys: Set[str]) -> None:
        """End the waits for keys that a lookup has found, because every batch will skip them."""
        with self._changed:
            for batch in self._batches:
                if batch.name == name:
                    batch.keys -= keys
            self._changed.notify_all()
