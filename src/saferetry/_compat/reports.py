"""What the API of release 0.1 reports about writes and failures."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from saferetry._compat.keys import RecordKey


class Outcome(enum.Enum):
    """What is known about a write. An unacknowledged one is `UNVERIFIABLE`."""

    NOT_SENT = "not sent"
    NOT_APPLIED = "not applied"
    APPLIED = "applied"
    UNKNOWN = "unknown"
    UNVERIFIABLE = "unverifiable"

    @property
    def is_effect(self) -> bool:
        """Whether the write may have changed something."""
        return self not in (Outcome.NOT_SENT, Outcome.NOT_APPLIED)


@dataclass(frozen=True)
class WriteView:
    """One write of a record. `calls` and `sends` do not include the client's own retries."""

    method: str
    namespace: str
    outcome: Outcome
    calls: int
    sends: int
    error_code: int | None = None


@dataclass(frozen=True)
class CallReport:
    """The attribute `saferetry` of a write's error. `done` is a lower bound."""

    write: WriteView
    waits: tuple[float, ...]
    decision: str
    done: int


@dataclass(frozen=True)
class Failure:
    """The argument of a recoverer."""

    key: RecordKey | None
    argument: Any
    exception: Exception
    reason: str
    execution: int
    writes: tuple[WriteView, ...]
