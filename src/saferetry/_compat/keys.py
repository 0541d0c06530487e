"""The idempotency key of release 0.1."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field

from saferetry._compat.errors import UsageError, require


@dataclass(frozen=True)
class RecordKey:
    """A position in a stream, and a digest of the content at that position."""

    stream: str
    partition: int = 0
    position: int | None = None
    group: str = ""
    epoch: str = ""
    timestamp: int | None = None
    digest: bytes = field(default=b"", repr=False)

    def __post_init__(self) -> None:
        rules = {
            "stream must be text that is not empty": isinstance(self.stream, str) and self.stream,
            "partition must be a whole number, 0 or more": _is_index(self.partition),
            "position must be a whole number, 0 or more, or None": (
                self.position is None or _is_index(self.position)
            ),
            "group must be text": isinstance(self.group, str),
            "epoch must be text": isinstance(self.epoch, str),
            "timestamp must be a whole number, or None": isinstance(self.timestamp, int | None),
            "digest must be bytes": isinstance(self.digest, bytes),
        }
        broken = [rule for rule, holds in rules.items() if not holds]
        require(not broken, f"record key: {'; '.join(broken)}")

    @classmethod
    def of(cls, value: object) -> RecordKey:
        """Convert a string or `(stream, partition, position)`."""
        if isinstance(value, RecordKey):
            return value
        if isinstance(value, str):
            return cls(value)
        if isinstance(value, tuple) and len(value) in (1, 2, 3):
            return cls(*value)
        raise UsageError(
            "a record key is a RecordKey, a string or (stream, partition, position), not a "
            + type(value).__name__
        )

    @property
    def parts(self) -> dict[str, object]:
        """The fields that identify a record, in the order in which they are stored."""
        names = ("group", "stream", "partition", "position", "epoch")
        return {name: getattr(self, name) for name in names}

    def hashed(self) -> str:
        """Return a hash that is safe to log."""
        text = repr(tuple(self.parts.values()))
        return hashlib.blake2b(text.encode(), digest_size=16).hexdigest()


def _is_index(value: object) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and value >= 0
