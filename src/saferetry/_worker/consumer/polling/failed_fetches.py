"""Telling a partition whose fetches keep failing from one that has had a few errors.

A failed fetch is repeated at the same offset after a pause, while the other partitions go on. A
batch that librdkafka cannot decode stops the worker instead, since going on could skip messages.
"""

import math

from confluent_kafka import KafkaError

from saferetry._base import clock
from saferetry._worker.kafka.errors import is_transient_kafka_error

# All durations are in seconds.
_PAUSE = 1.0  # before the next fetch
_GRACE = 15.0  # after which the worker is not ready
_PATIENCE = 60.0  # after which an error that is not known to pass ends it
# A series also ends without an answer, as when the partition stops fetching for lack of room.
_FORGET_AFTER = 30.0

_END_IN_AN_ERROR = -1  # what a broker gives for the end of the log when it fails a fetch
_UNREPORTED = "an error that librdkafka does not report, such as KAFKA_STORAGE_ERROR"


class FailedFetches:
    """One partition's unbroken series of failed fetches, which may be empty. Not thread-safe.

    Attributes:
        cause: The name of the latest error.
    """

    def __init__(self) -> None:
        self.cause = ""
        self._first = self._first_unlisted = math.inf
        self._latest = -math.inf

    @property
    def seconds_since_latest(self) -> float:
        """The time since the series' latest failure, or infinity if it has been cleared."""
        return clock.monotonic() - self._latest

    @property
    def is_current(self) -> bool:
        """Whether a series has begun, and has not ended."""
        return self.seconds_since_latest <= _FORGET_AFTER

    @property
    def is_pausing(self) -> bool:
        """Whether it is too early to fetch again."""
        return self.seconds_since_latest < _PAUSE

    @property
    def is_lasting(self) -> bool:
        """Whether the fetches have failed for longer than is routine."""
        return self.is_current and self._latest - self._first >= _GRACE

    @property
    def is_hopeless(self) -> bool:
        """Whether they have failed for so long, always with unlisted errors, as to give up."""
        return self._latest - self._first_unlisted >= _PATIENCE

    @property
    def seconds(self) -> float:
        """The time between the first failure and the latest."""
        return max(0.0, self._latest - self._first)

    def add(self, error: KafkaError) -> None:
        """Continue the series with a fetch that has just failed, or begin one."""
        now = clock.monotonic()
        if not self.is_current:
            self._first, self._first_unlisted = now, math.inf
        if is_transient_kafka_error(error):
            self._first_unlisted = math.inf
        else:
            self._first_unlisted = min(self._first_unlisted, now)
        self._latest = now
        self.cause = error.name()

    def note_end_of_log(self, end: int, *, is_fetching: bool) -> None:
        """Judge the latest answer to a fetch by the end of the log that librdkafka has kept of it.

        librdkafka repeats a fetch silently after some errors, all of which are known to pass.
        """
        if end == _END_IN_AN_ERROR and is_fetching:
            now = clock.monotonic()
            if not self.is_current:
                self._first, self._first_unlisted = now, math.inf
                self.cause = _UNREPORTED
            self._latest = now
        elif end >= 0 and self.cause == _UNREPORTED:
            self.clear()

    def clear(self) -> None:
        """End the series, because a fetch has brought a message or the end of the log."""
        self._latest = -math.inf
