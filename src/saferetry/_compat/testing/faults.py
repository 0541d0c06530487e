"""The failures that a test schedules for an in-memory client."""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial, partialmethod

from pymongo.errors import AutoReconnect, PyMongoError, ServerSelectionTimeoutError

from saferetry._compat.errors import require

_CONNECTION_CLOSED = partial(AutoReconnect, "connection closed by a test")
_NO_SERVER = partial(ServerSelectionTimeoutError, "a test has made the server unavailable")


@dataclass
class Fault:
    """A failure of `times` calls, which follows `after` successful ones. Empty names match all."""

    new_error: Callable[[], PyMongoError]
    method: str
    collection: str
    times: int
    after: int
    is_applied: bool


class Faults:
    """The scheduled failures of one client. Thread-safe."""

    def __init__(self) -> None:
        self._faults: list[Fault] = []
        self._lock = threading.Lock()

    def _schedule(
        self,
        new_error: Callable[[], PyMongoError],
        method: str = "",
        *,
        collection: str = "",
        times: int = 1,
        after: int = 0,
        is_applied: bool = False,
    ) -> None:
        require(times >= 1 and after >= 0, "faults: times must be 1 or more, and after 0 or more")
        self._faults.append(Fault(new_error, method, collection, times, after, is_applied))

    lose_reply = partialmethod(_schedule, _CONNECTION_CLOSED, is_applied=True)
    lose_request = partialmethod(_schedule, _CONNECTION_CLOSED)
    fail_before_sending = partialmethod(_schedule, _NO_SERVER)

    def answer(
        self,
        error: PyMongoError,
        method: str = "",
        *,
        collection: str = "",
        times: int = 1,
        after: int = 0,
    ) -> None:
        """Let the server reject calls with this error."""
        self._schedule(lambda: error, method, collection=collection, times=times, after=after)

    def clear(self) -> None:
        """Cancel all failures."""
        self._faults.clear()

    @property
    def pending(self) -> int:
        """How many failures are still to come."""
        return sum(fault.times for fault in self._faults)

    def take(self, method: str, collection: str = "", *, is_marker: bool = False) -> Fault | None:
        """Return the failure of a call, if any. For a marker, it must name the collection."""
        names = (collection,) if is_marker else (collection, "")
        with self._lock:
            for fault in self._faults:
                if fault.times and fault.method in (method, "") and fault.collection in names:
                    if not fault.after:
                        fault.times -= 1
                        return fault
                    fault.after -= 1
        return None
