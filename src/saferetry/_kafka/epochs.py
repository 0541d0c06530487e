"""Leader epochs (KIP-320), which tell an offset from the same offset in a truncated log."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class LogPosition:
    """The next offset to read, and the leader epoch of the record before it, if that is known."""

    offset: int
    epoch: int | None = None


class EpochHistory:
    """The epochs of the positions that fetching has passed. One thread records, and any reads."""

    def __init__(self) -> None:
        self._offsets: dict[int, range] = {}

    def record(self, position: LogPosition) -> None:
        """Add a position that follows all those recorded so far."""
        if position.epoch is not None:
            known = self._offsets.get(position.epoch)
            first = position.offset if known is None else known.start
            self._offsets[position.epoch] = range(first, position.offset + 1)

    def epoch_at(self, offset: int) -> int | None:
        """Return the epoch of the record before `offset`, or None if it has not been fetched."""
        for epoch, offsets in self._offsets.copy().items():
            if offset in offsets:
                return epoch
        return None
