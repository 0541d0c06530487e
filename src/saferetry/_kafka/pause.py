"""The waits of a partition whose next message cannot be processed yet."""

from __future__ import annotations

import math
import time

from saferetry._steps import backoff

# All durations are in seconds.
_MIN_DURATION = 0.5
_INITIAL_JITTER = 1.0
_MAX_JITTER = 30.0
_WARNING_INTERVAL = 60.0


class Pause:
    """Spaces out a partition's retries, with jitter so that partitions do not retry together."""

    def __init__(self) -> None:
        self._until = 0.0
        self._count = 0
        self._warned_at = -math.inf

    @property
    def is_active(self) -> bool:
        """Whether the partition must still wait. Thread-safe."""
        return self._until > time.monotonic()

    def start(self, *, grows: bool) -> None:
        """Wait about a second or, if the pause `grows`, exponentially longer until `reset`."""
        if grows:
            self._count += 1
        jitter = backoff(self._count if grows else 1, _INITIAL_JITTER, _MAX_JITTER)
        self._until = time.monotonic() + _MIN_DURATION + jitter

    def reset(self) -> None:
        """Make the next pause short again, after the partition has moved on."""
        self._count = 0

    def take_warning(self) -> bool:
        """Return whether to report this pause, which is true at most once a minute."""
        now = time.monotonic()
        if now - self._warned_at <= _WARNING_INTERVAL:
            return False
        self._warned_at = now
        return True
