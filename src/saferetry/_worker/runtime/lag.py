"""The lag and time in flight of the partitions that this process consumes, for the gauges."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from saferetry._worker.runtime.status import PartitionStatus

_Partitions = Callable[[], Iterable[PartitionStatus]]

_running: dict[_Partitions, str] = {}


class Labels(NamedTuple):
    """What identifies a partition in the lag gauge."""

    app: str
    topic: str
    partition: str


@contextmanager
def reporting(app: str, partitions: _Partitions) -> Iterator[None]:
    """Include the partitions of a run in `snapshot` within this block."""
    _running[partitions] = app
    try:
        yield
    finally:
        del _running[partitions]


def snapshot() -> dict[Labels, int]:
    """Return the lag of each assigned partition. Thread-safe."""
    return {
        Labels(app, status.topic, str(status.partition)): status.lag
        for partitions, app in _running.copy().items()
        for status in partitions()
        if status.lag is not None  # a gauge would show a false 0
    }


def in_flight() -> dict[tuple[str, ...], float]:
    """Return the seconds for which each assigned partition's batch has run, or 0. Thread-safe."""
    return {
        Labels(app, status.topic, str(status.partition)): status.seconds_in_flight or 0.0
        for partitions, app in _running.copy().items()
        for status in partitions()
    }
