"""What the messages of the consumer's chaos run mean: which are resent, and which fail.

Both follow from a message's position, so the workers and the verdict agree without sharing data.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import NamedTuple

from tests.suites.chaos.traffic import PARTITIONS

_LONG_AGO = 99  # offsets, which is more than a batch
# In events of a partition. They are prime, so that failures meet each kind of copy.
_FAILURE_INTERVAL = 23
_RETRY_INTERVAL = 101  # longer, because each retry pauses the partition
# If all partitions failed at the same offsets, ten failures in a row would rightly stop a worker.
_STAGGER = 17


class Event(NamedTuple):
    """What a message reports. It is named after the position of its original."""

    partition: int
    number: int

    @property
    def always_fails(self) -> bool:
        """Whether the handler rejects it, so that `on_failure` must apply it."""
        return self._phase % _FAILURE_INTERVAL == 6 or self.is_retried

    @property
    def is_retried(self) -> bool:
        """Whether its error is listed in `retry_on`."""
        return self._phase % _RETRY_INTERVAL == 30

    @property
    def fails_beside_others(self) -> bool:
        """Whether it fails only after another message of its transaction, and is not to blame."""
        return self._phase % _FAILURE_INTERVAL == 15

    @property
    def may_fail(self) -> bool:
        """Whether the handler ever raises for it."""
        return self.always_fails or self.fails_beside_others

    @property
    def sets_timer(self) -> bool:
        """Whether it sets a timer, if the topic has a key. Those events have late copies."""
        return self.number % 5 == 0

    @property
    def _phase(self) -> int:
        return self.number + _STAGGER * self.partition


@dataclass(frozen=True)
class Stream:
    """A kind of traffic.

    Attributes:
        has_failures: Whether the handler raises for some events.
        has_resends: Whether the producer sends some events again, and the topic has a key.
    """

    has_failures: bool = False
    has_resends: bool = False

    def event_at(self, partition: int, offset: int) -> Event:
        """Return the event of a message. With resends, three of five messages are copies."""
        neighbour = (partition + 1) % PARTITIONS
        match offset % 5 if self.has_resends else None:
            case 2:  # in the batch of its original
                return Event(partition, offset - 1)
            case 3:  # at about the same time as its original, which another worker may have
                return Event(neighbour, offset + 2)
            case 4 if offset >= _LONG_AGO:  # long after its original and another copy
                return Event(partition if offset % 2 else neighbour, offset - _LONG_AGO)
        return Event(partition, offset)

    def value_at(self, partition: int, offset: int) -> str:
        """Return the value of a message. A copy differs from its original in `sent_at`."""
        event = self.event_at(partition, offset)
        payment = {"id": f"{event.partition}-{event.number}", "cents": 100 + event.number}
        return json.dumps({**payment, "sent_at": offset})


PLAIN = Stream()
