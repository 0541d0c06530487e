"""Decides which topic the relay serves next, and with how many messages."""

from __future__ import annotations

import math
import time
from collections.abc import Iterable
from dataclasses import dataclass

_MAX_BATCH_SIZE = 500
_RETRY_INTERVAL = 5.0  # seconds between the attempts at a blocked topic


@dataclass(slots=True)
class TopicState:
    """The relay's experience with one topic. The times are those of `time.monotonic`."""

    name: str
    batch_size: int = _MAX_BATCH_SIZE
    attempted_at: float = -math.inf
    retry_at: float = -math.inf
    blocked_since: float | None = None

    def on_attempt(self) -> None:
        """Go to the back of the queue, so that repeated failures cannot starve other topics."""
        self.attempted_at = time.monotonic()

    def on_success(self) -> None:
        """Return to full batches step by step."""
        self.batch_size = min(2 * self.batch_size, _MAX_BATCH_SIZE)
        self.blocked_since = None

    def on_refusal(self) -> None:
        """Start again with one message, since Kafka does not say which one it has refused."""
        self.batch_size = 1

    def block(self) -> float:
        """Postpone the next attempt, and return the seconds since the topic became blocked."""
        now = time.monotonic()
        self.retry_at = now + _RETRY_INTERVAL
        if self.blocked_since is None:
            self.blocked_since = now
        return now - self.blocked_since


class TopicSchedule:
    """The state of each topic that has messages."""

    def __init__(self) -> None:
        self._topics: dict[str, TopicState] = {}

    def due(self, pending: Iterable[str]) -> list[TopicState]:
        """Return the pending topics to attempt now, the longest waiting first."""
        self._topics = {name: self._topics.get(name) or TopicState(name) for name in pending}
        now = time.monotonic()
        due = [topic for topic in self._topics.values() if topic.retry_at <= now]
        return sorted(due, key=lambda topic: topic.attempted_at)
