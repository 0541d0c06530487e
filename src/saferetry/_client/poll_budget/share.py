"""One call's share of a poll interval, which its `Deadline` enforces."""

import os
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Protocol

from saferetry._base import clock

DEFAULT_POLL_INTERVAL_MS = 300_000  # in all Kafka libraries
POLL_MARGIN = 0.1  # of the poll interval, for committing offsets and reaching the next poll

current_poll: ContextVar[ShareSource | None] = ContextVar("saferetry_poll", default=None)

if hasattr(os, "register_at_fork"):  # a forked worker would never see its parent's poll end
    os.register_at_fork(after_in_child=lambda: current_poll.set(None))


class ShareSource(Protocol):
    """Divides a poll interval among units of work: messages, or the operations of a bulk write."""

    explanation: str

    def take(self, units: int, earlier: Share | None = None) -> float | None:
        """Return the seconds from now for these units, or None if it limits nothing any more.

        Args:
            units: their number, including those of the earlier share.
            earlier: what the same call has taken before.
        """

    def without_reserve(self, units: int, spent: float) -> float:
        """Return the length that a call's time would have if the poll had no reserve.

        Args:
            units: the number that the call has just taken, including earlier ones.
            spent: the seconds since the call began.
        """

    def count_as_ended(self, share: Share) -> None:
        """Note that the call with this share has just ended, in whatever way."""

    def count_as_lost(self, share: Share) -> None:
        """Note that the call with this share has just failed for lack of MongoDB or of time."""


@dataclass(slots=True)
class Share:
    """One call's part of a poll interval, which lasts for `seconds` from the time `taken`."""

    source: ShareSource
    units: int
    taken: float
    seconds: float
    uses_reserve: bool = field(default=True, init=False)
    first_units: int = field(init=False)  # before any bulk write made it grow
    _own_seconds: float = field(init=False)

    def __post_init__(self) -> None:
        self.first_units = self.units
        self._own_seconds = self.source.without_reserve(self.units, 0.0)

    @classmethod
    def take(cls, source: ShareSource | None, units: int) -> Share | None:
        """Return the share for this many units, if the source limits them."""
        if source is None or (seconds := source.take(units)) is None:
            return None
        return cls(source, units, clock.monotonic(), seconds)

    def grow_to(self, units: int) -> None:
        """Cover this many units. Work that is repeated gets no more time than it had."""
        if units > self.units and (seconds := self.source.take(units, self)) is not None:
            self.units = units
            spent = clock.monotonic() - self.taken
            self.seconds = max(self.seconds, spent + seconds)
            self._own_seconds = max(self._own_seconds, self.source.without_reserve(units, spent))
            if not self.uses_reserve:
                self.give_up_reserve()

    def give_up_reserve(self) -> None:
        """Last no longer than if the poll had no reserve."""
        self.uses_reserve = False
        self.seconds = min(self.seconds, self._own_seconds)

    def on_end(self) -> None:
        """Note that its call has ended, in whatever way."""
        self.source.count_as_ended(self)

    def on_loss(self) -> None:
        """Note that its call has failed for lack of MongoDB or of time."""
        self.source.count_as_lost(self)

    def describe(self) -> str:
        """Return why its call had no more time, for the error."""
        reserve = (
            "including any spare time in the poll interval that earlier calls had not used up"
            if self.uses_reserve
            else "because retries for retry_on cannot use the spare time in the poll interval"
        )
        return (
            f"{self.source.explanation} (the call had {self.seconds:.3g} s for "
            f"{self.units} of the poll's messages or operations, {reserve})"
        )
