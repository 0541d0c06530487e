"""Recognizing a log by the last message that was read from it.

Leader epochs tell a truncated log from the original only if the cluster remembers them. A broker
that is restored from a snapshot hands out the same epochs again. But a message's timestamp never
changes, so another timestamp at the same offset proves that the log has been replaced there.
"""

import threading
from array import array
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from saferetry._worker.kafka.messages import offset_of

if TYPE_CHECKING:
    from confluent_kafka import Message


@dataclass(frozen=True, slots=True)
class Landmark:
    """A message's offset, and its timestamp in milliseconds."""

    offset: int
    timestamp: int

    def is_replaced_by(self, message: Message) -> bool:
        """Return whether a fetched message is another one at the same offset.

        A message at a later offset proves nothing, because compaction leaves gaps.
        """
        return offset_of(message) == self.offset and message.timestamp()[1] != self.timestamp


class LandmarkHistory:
    """The landmarks of the fetched messages, any of which may end a batch. Thread-safe.

    Args:
        first: That of the last message before those, if it is known.
    """

    def __init__(self, first: Landmark | None = None) -> None:
        self._lock = threading.Lock()
        self._offsets = array("q", [first.offset] if first else [])
        self._timestamps = array("q", [first.timestamp] if first else [])

    def record(self, messages: Sequence[Message]) -> None:
        """Add messages in the order of the log. Those that are not beyond the last are ignored."""
        offsets = list(map(offset_of, messages))
        timestamps = [message.timestamp()[1] for message in messages]
        with self._lock:
            known = bisect_left(offsets, self._offsets[-1] + 1) if self._offsets else 0
            self._offsets.extend(offsets[known:])
            self._timestamps.extend(timestamps[known:])

    def before(self, offset: int) -> Landmark | None:
        """Return the landmark of the last message below an offset, if that is known."""
        with self._lock:
            index = bisect_left(self._offsets, offset) - 1
            return None if index < 0 else Landmark(self._offsets[index], self._timestamps[index])

    def forget_below(self, offset: int) -> None:
        """Free the landmarks that no offset from this one on needs."""
        with self._lock:
            count = bisect_left(self._offsets, offset) - 1
            if 2 * count > len(self._offsets):  # so that each is moved only about once
                del self._offsets[:count]
                del self._timestamps[:count]
