"""The shares of a poll whose beginning is known, because the loop has told its `PollBudget`."""

import math
import os
import threading
from collections.abc import Callable

from saferetry._client.poll_budget.poll_share import PollShares, even_shares
from saferetry._client.poll_budget.share import Share
from saferetry.errors import ConfigurationError


class CurrentPoll(PollShares):
    """The time and the messages that are left of a `PollBudget`'s current poll. Thread-safe."""

    explanation = (
        "the deadline from the PollBudget has passed. If MongoDB is healthy, raise its "
        "max_poll_interval_ms as in the consumer, or poll fewer messages"
    )

    def __init__(
        self, interval: float, records: int, slowest_attempt: float, now: Callable[[], float]
    ) -> None:
        super().__init__(interval, records)
        self._slowest_attempt = slowest_attempt
        self._clock = now
        self._lock = threading.RLock()
        self._polled_at: float | None = None
        self._process_id: int | None = None  # of the process that has polled
        self._pending = 0
        self._kept_for_pending = 0.0  # seconds for each

    def start(self, messages: int) -> None:
        """Begin the interval of a poll that has just returned this many messages."""
        with self._lock:
            self._pending = messages
            half_share = self.kept * self.records / max(messages, 1)
            self._kept_for_pending = min(half_share, self._slowest_attempt)
            self._polled_at = self._clock()
            self._process_id = os.getpid()

    def stop(self) -> None:
        """Limit nothing until the next `start`."""
        with self._lock:
            self._polled_at = None

    def take_for_block(self) -> float:
        """Return the seconds for the next message, which are 0 if the next poll is overdue."""
        with self._lock:
            if self._polled_at is None:
                raise ConfigurationError("PollBudget: call start() whenever a poll has returned")
            self._pending = max(0, self._pending - 1)
            return self._share_of_rest(1, self._clock() - self._polled_at, self._kept_for_pending)

    def take(self, units: int, earlier: Share | None = None) -> float | None:
        """Return the seconds from now for this many units, or None if the loop has ended."""
        if earlier is None and self._process_id != os.getpid():
            return None  # the loop is the parent's, and Python's fork hooks did not run
        with self._lock:
            if self._polled_at is None:
                return None
            had_pending = self._pending > 0
            self._pending = max(
                0, self._pending - units + (0 if earlier is None else earlier.units)
            )
            elapsed = self._clock() - self._polled_at
            if elapsed <= self.interval or earlier is not None:
                return self._share_of_rest(units, elapsed, self._kept_for_pending)
            # No poll came in time, so the loop may have ended. Its thread must remain usable.
            return self.seconds_for(units) if had_pending else None

    def without_reserve(self, units: int, spent: float) -> float:
        """Return even shares, or more if that leaves each later message its slowest attempt."""
        with self._lock:
            elapsed = math.inf if self._polled_at is None else self._clock() - self._polled_at
            if elapsed > self.interval:
                return math.inf  # no poll is under way whose messages would need the time
            return spent + self._share_of_rest(units, elapsed, self._slowest_attempt)

    def count_as_lost(self, share: Share) -> None:
        """Do nothing, because all time since the poll is counted anyway."""

    def count_as_ended(self, share: Share) -> None:
        """Do nothing, for the same reason."""

    def _share_of_rest(self, units: int, elapsed: float, kept: float) -> float:
        """Return even shares, or more if that leaves each later message `kept` seconds."""
        remaining = max(0.0, self._usable - elapsed)
        later = self._pending
        even = even_shares(remaining, units, among=units + later)
        return max(even, remaining - later * kept)
