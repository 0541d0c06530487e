"""A message's origin, "topic/partition/offset", as letters, records and operators spell it."""

import re
from typing import NamedTuple

# The lengths keep the numbers within Kafka's 32 and 64 bits.
_ORIGIN = re.compile(r"([^/]+)(?:/([0-9]{1,9})(?:/([0-9]{1,18}))?)?")


class Origin(NamedTuple):
    """Where a message is in Kafka."""

    topic: str
    partition: int
    offset: int

    def __str__(self) -> str:
        return f"{self.topic}/{self.partition}/{self.offset}"


class OriginPrefix(NamedTuple):
    """A topic, one of its partitions, or one message. None stands for any."""

    topic: str
    partition: int | None
    offset: int | None

    def covers(self, origin: Origin) -> bool:
        """Return whether a message is in this topic or partition, or is this message."""
        return all(own in (None, other) for own, other in zip(self, origin, strict=True))


def parse_prefix(text: str) -> OriginPrefix | None:
    """Parse "topic", "topic/partition" or "topic/partition/offset"; return None for other text."""
    match = _ORIGIN.fullmatch(text)
    if match is None:
        return None
    partition, offset = (None if part is None else int(part) for part in match.group(2, 3))
    return OriginPrefix(match[1], partition, offset)


def parse_origin(text: str) -> Origin | None:
    """Parse "topic/partition/offset"; return None for other text."""
    prefix = parse_prefix(text)
    if prefix is None or prefix.partition is None or prefix.offset is None:
        return None
    return Origin(prefix.topic, prefix.partition, prefix.offset)
