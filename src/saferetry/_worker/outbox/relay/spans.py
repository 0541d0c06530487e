"""Where a transaction's messages are in Kafka's logs, and how its receipts record that.

A transaction sets the receipt for partition 0 of each of its topics, and for each partition that it
writes to. The metadata of those offsets is hexadecimal numbers with spaces between them. The first
says how many partitions a successor must look at. If this partition has messages, four follow: the
first and last offset, the lowest index in the batch, and a bit mask of the indexes from there on.
Releases up to 0.5 set partition 0 alone, without metadata.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from confluent_kafka import TopicPartition

_HEXADECIMAL = 16


class Place(NamedTuple):
    """A partition of a topic."""

    topic: str
    partition: int

    def __str__(self) -> str:
        return f"{self.topic}/{self.partition}"


class Span(NamedTuple):
    """The offsets of one transaction's first and last message in a partition, and their number."""

    place: Place
    first: int
    last: int
    size: int


# The spans of a batch, each with the indexes of its messages in that batch.
Layout = Mapping[Span, Sequence[int]]


def receipts_for(topics: Iterable[str], receipt: int, layout: Layout) -> list[TopicPartition]:
    """Return the offsets that a transaction commits."""
    widths = dict.fromkeys(topics, 1)
    numbers: dict[Place, tuple[int, ...]] = {Place(topic, 0): () for topic in widths}
    for (place, first, last, _), indexes in layout.items():
        widths[place.topic] = max(widths[place.topic], place.partition + 1)
        lowest = min(indexes)
        numbers[place] = (first, last, lowest, sum(1 << (index - lowest) for index in indexes))
    return [
        TopicPartition(*place, receipt, " ".join(f"{n:x}" for n in (widths[place.topic], *each)))
        for place, each in numbers.items()
    ]


def width_in(receipt: TopicPartition) -> int:
    """Return how many partitions of a topic may have the same receipt."""
    return _numbers_in(receipt)[0]


def layout_in(receipts: Iterable[TopicPartition]) -> Layout:
    """Return what `receipts_for` has recorded."""
    layout = {}
    for receipt in receipts:
        if numbers := _numbers_in(receipt)[1:]:
            first, last, lowest, mask = numbers
            indexes = [lowest + bit for bit in range(mask.bit_length()) if mask >> bit & 1]
            place = Place(receipt.topic, receipt.partition)
            layout[Span(place, first, last, len(indexes))] = indexes
    return layout


def _numbers_in(receipt: TopicPartition) -> list[int]:
    return [int(part, _HEXADECIMAL) for part in (receipt.metadata or "").split()]
