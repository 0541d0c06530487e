"""The waits for MongoDB that a batch shows to the polling thread, which supervises it."""

from dataclasses import dataclass

from saferetry._base import clock


@dataclass(frozen=True, slots=True)
class MongoDBWait:
    """One of saferetry's own operations, or a statement of a handler's transaction, in flight.

    Attributes:
        since: The monotonic time at which it began.
    """

    since: float

    @classmethod
    def begin(cls) -> MongoDBWait:
        """Return a wait that begins now."""
        return cls(clock.monotonic())
