"""Why a partition without a stored offset cannot start, and which seek starts it."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple


class Seek(NamedTuple):
    """The case in which a seek is right, and its value for `--from`."""

    advice: str
    start: str


@dataclass(frozen=True, slots=True)
class MissingOffset:
    """A finding that stops `run`, and that `status` reports in the same words.

    Attributes:
        kind: The problem's stable name.
        finding: What is wrong, as a sentence without its full stop.
        seeks: The alternatives, the most likely first.
    """

    kind: str
    finding: str
    seeks: Sequence[Seek]


def lost_offset(
    app: str, partition: str, processed_up_to: int, *, was_added: bool
) -> MissingOffset:
    """Describe a partition that has been consumed, although the database knows nothing of that.

    Args:
        app: The app's name.
        partition: Its "topic/partition".
        processed_up_to: The offset that the app has reached.
        was_added: Whether the database has offsets of the topic from before the partition existed.
    """
    finding = (
        f"{partition}: {app} has processed messages up to offset {processed_up_to}, but this "
        "database has no stored offset"
    )
    if was_added:
        finding += ". Its other offsets were first stored before the partition existed"
        advice = "If it was restored from such a backup, it lacks all those messages' writes"
        return MissingOffset("offset_missing", finding, [Seek(advice, "earliest")])
    finding += ". Either it was lost, or the consumer group belongs to another database"
    seeks = [
        Seek("If this is the right database, and it has those messages' writes", "committed"),
        Seek("If it was restored from before the app had consumed this partition", "earliest"),
    ]
    return MissingOffset("offset_missing", finding, seeks)


def unfinished_move(app: str, topic: str, former_cluster: str) -> MissingOffset:
    """Describe a partition whose messages the app may have processed on another cluster."""
    finding = f"{app} has consumed {topic!r} on the Kafka cluster {former_cluster}, not on this one"
    advice = "If it has moved, give the offset or the time of the first unprocessed message"
    return MissingOffset("other_cluster", finding, [Seek(advice, "OFFSET")])


def start_not_chosen(partition: str) -> MissingOffset:
    """Describe a new partition for which the settings forbid choosing a start."""
    finding = f"{partition} has no offset, and auto.offset.reset is 'error'"
    return MissingOffset("offset_required", finding, [Seek("To process all of it", "earliest")])
