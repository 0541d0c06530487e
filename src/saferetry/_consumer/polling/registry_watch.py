"""Notices a request that the schema registry does not answer.

Confluent's client has no timeout by default, and the application owns it. A request that hangs
raises nothing, so only the stacks show that the registry is at fault and not the message.
"""

from __future__ import annotations

import asyncio
import math
import sys
import traceback
from collections.abc import Iterator
from types import FrameType

from saferetry._base import clock, schema_registry
from saferetry._consumer.polling.stacks import innermost_frames
from saferetry._driver.backend import event_loop_of, is_async
from saferetry._driver.types import AnyClient

_MAX_PATIENCE = 5.0  # seconds; a healthy registry answers in far less
_LOOKS_PER_PATIENCE = 5


class RegistryWatch:
    """Looks for unanswered requests in the process while a handler is slow. Not thread-safe.

    Args:
        client: The app's MongoDB client, in whose event loop async handlers and decoders run.
        poll_interval: The seconds after which a handler counts as hanging.
    """

    def __init__(self, client: AnyClient, poll_interval: float) -> None:
        self._client = client
        # It passes twice before a request counts: until the first look, and then until the verdict.
        self._patience = min(_MAX_PATIENCE, poll_interval / 4)
        self._first_seen: dict[FrameType, float] = {}
        self._looked_at = -math.inf

    @property
    def is_unanswered(self) -> bool:
        """Whether the latest look has found a request that was under way long before."""
        return any(self._looked_at - since >= self._patience for since in self._first_seen.values())

    def check(self, seconds_working: float) -> None:
        """Look at the stacks if the slowest batch in flight has taken long enough for that."""
        now = clock.monotonic()
        if seconds_working < self._patience or schema_registry.PACKAGE not in sys.modules:
            self._first_seen = {}
        elif now - self._looked_at >= self._patience / _LOOKS_PER_PATIENCE:
            self._looked_at = now
            requests = filter(schema_registry.is_request, self._frames())
            self._first_seen = {frame: self._first_seen.get(frame, now) for frame in requests}

    def _frames(self) -> Iterator[FrameType]:
        # All threads count, because a serializer makes the others wait for the one that asks.
        for innermost in innermost_frames().values():
            yield from (frame for frame, _ in traceback.walk_stack(innermost))
        loop = event_loop_of(self._client) if is_async(self._client) else None
        for task in () if loop is None else asyncio.all_tasks(loop):
            awaited: object = task.get_coro()
            while (frame := getattr(awaited, "cr_frame", None)) is not None:
                yield frame
                awaited = getattr(awaited, "cr_await", None)
