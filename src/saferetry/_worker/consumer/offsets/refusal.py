"""Why a stored offset no longer tells which messages of its log have been processed."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any

NO_KEYS = ""  # the name in the repair of a topic without keys


@dataclass(frozen=True, slots=True)
class Fence:
    """One partition's part of an unfinished repair. See `admin/repair.py`.

    Attributes:
        id: The same in all partitions of one repair.
        name: What the topic's keys are stored under, or `NO_KEYS`.
        start: The first offset whose key is to be forgotten.
    """

    id: str
    name: str
    start: int


@dataclass(frozen=True, kw_only=True, slots=True)
class Refusal:
    """A finding that is stored with an offset, and stops every consumer until a seek.

    It is stored because the evidence does not last: a truncated log grows again. Without any
    attribute, it means that the log has another message in the place of a processed one.

    Attributes:
        moved_to: The Kafka cluster on which the app has since been given offsets for the topic.
        lost_from: The first offset that the log has lost.
        ended_at: The end of the log, when that was below the offset.
        fence: The repair that has rewound the partition. No other seek ends this refusal.
    """

    moved_to: str | None = None
    lost_from: int | None = None
    ended_at: int | None = None
    fence: Fence | None = None

    def as_document(self) -> dict[str, object]:
        """Return the form that is stored."""
        return {name: value for name, value in asdict(self).items() if value is not None}

    @property
    def resume_at(self) -> str:
        """The value for `saferetry seek --from`, or a placeholder if the operator must find it."""
        return "OFFSET" if self.lost_from is None else str(self.lost_from)

    def finding(self, partition: str, offset: int | None) -> str:
        """Describe what has happened to a partition that was processed up to an offset."""
        if self.fence is not None:
            state = f"{partition} has been rewound for a repair that has not finished"
            if self.fence.name == NO_KEYS:
                return f"{state}, so workers refuse to run"
            return f"{state}, so a worker would skip messages whose keys are still to be forgotten"
        if self.moved_to is not None:
            return (
                f"{partition} was processed up to offset {offset} on this Kafka cluster, but the "
                f"app has since moved to the cluster {self.moved_to}, where it may have processed "
                "copies of the later messages"
            )
        if self.lost_from is not None:
            change = f"has lost its messages from offset {self.lost_from}"
        elif self.ended_at is not None:
            change = f"was found to end at offset {self.ended_at}"
        else:
            change = "has another message in the place of the last processed one"
        return (
            f"{partition} {change}, but messages up to {offset} have been processed: the log was "
            "truncated, as by an unclean leader election or a restored disk, or this is a "
            "different cluster"
        )

    @property
    def advice(self) -> str:
        """What the operator has to decide. The command follows it."""
        if self.fence is not None:
            return "Unless the repair's command is still running, finish it"
        if self.moved_to is not None:
            return (
                "An app that consumes both clusters needs a name for each. To return to this one, "
                "give the offset or the time of the first unprocessed message"
            )
        advice = "The writes of the lost messages remain in MongoDB. To process the messages that "
        if self.lost_from is not None:
            return advice + "take their place, continue at the first"
        return advice + "take their place, give the offset or the time of the first"


def stored_refusal(offset_document: Mapping[str, Any]) -> Refusal | None:
    """Return the refusal in a partition's document, if it has one."""
    fields = offset_document.get("refused")
    if fields is None:
        return None
    fence = fields.get("fence")
    return Refusal(
        moved_to=fields.get("moved_to"),
        lost_from=fields.get("lost_from"),
        ended_at=fields.get("ended_at"),
        fence=None if fence is None else Fence(fence["id"], fence["name"], fence["start"]),
    )
