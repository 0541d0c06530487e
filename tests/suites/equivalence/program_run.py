"""One run of a program: its collection, its seeded choices, its faults and what it has seen."""

from __future__ import annotations

import asyncio
import time
import uuid
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from random import Random
from typing import Any

from bson import Binary, ObjectId
from pymongo.errors import PyMongoError

from tests.suites.equivalence.comparison import comparable
from tests.support import Fault
from tests.support.driving import Api, done

TIME_FIELDS = ("at", "until")  # left out of the comparison, since each run reads the clock
TIME_STYLES: list[Callable[[float], object]] = [
    lambda seconds: datetime.fromtimestamp(seconds, UTC),
    lambda seconds: datetime.fromtimestamp(seconds, UTC).replace(tzinfo=None),
    lambda seconds: datetime.fromtimestamp(seconds, UTC).isoformat(timespec="milliseconds"),
    lambda seconds: int(seconds * 1000),
    float,
]
_TICK = 0.002  # seconds between two readings, so that they differ in BSON's milliseconds too


class Run:
    """What a program works with. Two runs with the same seed make the same choices.

    Args:
        api: The sync or the async API.
        rows: The program's collection, through a client of its own.
        seed: Decides the program's choices, and which replies are lost.
        is_disturbed: Whether `risk` loses replies.

    Attributes:
        history: The result or error of each step.
        fault: What the proxy must do with the collection's commands at present.
        losses: How many steps have lost their reply.
        has_lost_reply: Whether the latest step has.
    """

    def __init__(self, api: Api, rows: Any, seed: str, *, is_disturbed: bool) -> None:
        self.rows = rows
        self.random = Random(seed)
        self.history: list[object] = []
        self.fault: Fault | None = None
        self.losses = 0
        self.has_lost_reply = False
        self._api = api
        self._requests: list[Awaitable[object]] = []
        self._is_disturbed = is_disturbed
        self._time_style = self.random.choice(TIME_STYLES)
        self._latest_time = 0.0

    def now(self, ahead: float = 0.0) -> object:
        """Return the current time in this run's form, later than any that it has returned."""
        time.sleep(max(0.0, self._latest_time + _TICK - time.time()))
        self._latest_time = time.time()
        return self._time_style(self._latest_time + ahead)

    def id_style(self, *, may_be_absent: bool = True) -> Callable[[], dict[str, object]]:
        """Return a function that gives a new event its `_id` field, as some producer would."""
        random = self.random
        styles = [
            lambda: {"_id": str(uuid.UUID(bytes=random.randbytes(16)))},
            lambda: {"_id": Binary.from_uuid(uuid.UUID(bytes=random.randbytes(16)))},
            lambda: {"_id": ObjectId(ObjectId().binary[:4] + random.randbytes(8))},
            lambda: {"_id": ObjectId()},
        ]
        return random.choice([*styles, dict] if may_be_absent else styles)

    async def step(self, call: Callable[[], Any]) -> bool:
        """Make a call, note its outcome and return whether it succeeded."""
        self.has_lost_reply = False
        try:
            outcome = await done(call())
        except PyMongoError as exc:
            outcome = exc
        self.history.append(without_times(comparable(outcome)))
        return not isinstance(outcome, PyMongoError)

    async def risk(self, call: Callable[[], Any]) -> bool:
        """Make a step whose reply a disturbed run may lose. The first such reply is always lost."""
        if self._is_disturbed and (not self.losses or self.random.random() < 0.3):
            await self.lose_reply(call)
            return False
        return await self.step(call)

    async def lose_reply(self, call: Callable[[], Any]) -> None:
        """Let the server execute a call, and then break its connections or cancel its task."""
        if self._api.is_async and self.random.random() < 0.5:
            await self._cancel_when_executed(call)
        else:
            self.fault = Fault("close")
            assert not await self.step(call)
        self.fault = None
        self.losses += 1
        self.has_lost_reply = True

    async def as_request(self, work: Callable[[], Awaitable[object]]) -> None:
        """Do some work as a server would: in a new task, or in the worker's thread."""
        request = asyncio.ensure_future(work()) if self._api.is_async else work()
        self._requests.append(request)  # a server may keep a task after it has ended
        await request

    async def _cancel_when_executed(self, call: Callable[[], Any]) -> None:
        loop, is_executed = asyncio.get_running_loop(), asyncio.Event()
        self.fault = Fault("drop_reply", on_hit=lambda: loop.call_soon_threadsafe(is_executed.set))
        task = asyncio.ensure_future(call())
        task.add_done_callback(lambda _: is_executed.set())
        await is_executed.wait()
        task.cancel()
        await asyncio.wait([task])
        if not task.cancelled():
            task.result()  # raises whatever has kept the call from the server


def without_times(value: Any) -> Any:
    """Return a copy of a document or an outcome without the values of `TIME_FIELDS`."""
    if isinstance(value, dict):
        return {
            name: None if name in TIME_FIELDS else without_times(part)
            for name, part in value.items()
        }
    return list(map(without_times, value)) if isinstance(value, list | tuple) else value
