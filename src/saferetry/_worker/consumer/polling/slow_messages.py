"""Watching the messages that stay in flight.

Each is noted in MongoDB; see `offsets/in_flight.py`. If it waits for the write of its offset, the
transaction of a dead or frozen former owner may hold that document, and is reaped.
"""

import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from weakref import WeakKeyDictionary

from pymongo.errors import PyMongoError

from saferetry._base import clock
from saferetry._base.log_limit import Throttle
from saferetry._client.driver.types import AnyCollection
from saferetry._client.retry.reaper import MAX_IDLE_OTHER_APP, reap_abandoned
from saferetry._worker.consumer.offsets.in_flight import InFlight, note_in_flight
from saferetry._worker.consumer.processing.partition import Partition
from saferetry._worker.runtime.background import in_background
from saferetry._worker.runtime.blocking import StepRunner

# All durations are in seconds.
_SLOW_AFTER = 5.0  # so that ordinary messages cost no write
_CHECK_INTERVAL = 1.0
_REAP_INTERVAL = 10.0  # a slow server looks the same as a lock, and must get few searches


def watch_slow_messages(
    app: str,
    partitions: Callable[[], Iterable[Partition]],
    collection: AnyCollection,
    run_steps: StepRunner,
    stopping: threading.Event,
    poll_interval: float,
) -> None:
    """Look at the partitions until `stopping` is set. This needs a thread of its own."""
    # A short poll interval must not end the process before the note is written.
    slow_after = min(_SLOW_AFTER, poll_interval / 2)
    noted: WeakKeyDictionary[Partition, int] = WeakKeyDictionary()
    searches = Throttle(_REAP_INTERVAL)
    while not stopping.wait(min(_CHECK_INTERVAL, slow_after / 2)):
        blocked = _longest_offset_write(partitions())
        if blocked > MAX_IDLE_OTHER_APP and searches.admit():
            search = reap_abandoned(collection.database.client, blocked, only_app=app)
            run_steps(in_background(search))
        for partition in partitions():
            status = partition.status()
            seconds = status.seconds_in_flight or 0.0
            # Without lag, a worker is only checking the offset or sending a dead letter.
            if seconds < slow_after or not status.lag or status.offset is None:
                continue
            if noted.get(partition) != status.offset and not stopping.is_set():
                flight = InFlight(seconds, poll_interval)
                steps = note_in_flight(collection, partition.store, status.offset, flight)
                with suppress(PyMongoError):  # the client has retried already
                    noted[partition] = status.offset
                    run_steps(in_background(steps))


def _longest_offset_write(partitions: Iterable[Partition]) -> float:
    """Return the seconds of the oldest write of an offset outside a transaction, or 0 if none runs.

    A duplicate or a dead letter moves the offset with such a write. It waits for a lock in silence,
    so without a socket timeout it never gets the chance to reap the lock's holder by itself.
    """
    now = clock.monotonic()
    writes = (partition.store.plain_write for partition in partitions)
    return max((now - write.since for write in writes if write is not None), default=0.0)
