"""Names the Kafka messages of a call that MongoDB could not serve.

A loop that catches the error and polls on commits past those messages. Their positions are then
all that the user has to find them again.
"""

from collections import defaultdict
from collections.abc import Iterable

_MAX_PARTITIONS = 10


def describe_unfinished(positions: Iterable[str]) -> str:
    """Return a warning with each partition's range of offsets, or "" if there are no messages."""
    offsets: defaultdict[str, list[int]] = defaultdict(list)
    for position in positions:
        topic, partition, offset = position.rsplit("/", 2)
        if offset.isdecimal():  # a test's message may have none
            offsets[f"{topic} partition {partition}"].append(int(offset))
    if not offsets:
        return ""
    places = [f"{name} {_range_of(each)}" for name, each in offsets.items()]
    if len(places) > _MAX_PARTITIONS:
        places[_MAX_PARTITIONS:] = [f"and {len(places) - _MAX_PARTITIONS} more of the partitions"]
    return f"do not commit past these messages until a call for them returns: {', '.join(places)}"


def _range_of(offsets: list[int]) -> str:
    first, last = min(offsets), max(offsets)
    return f"offset {first}" if first == last else f"offsets {first} to {last}"
