"""The state of an app: what MongoDB has stored, and what `saferetry status` adds from Kafka."""

from array import array
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from saferetry._worker.consumer.offsets.in_flight import InFlight
from saferetry._worker.consumer.offsets.missing import MissingOffset
from saferetry._worker.consumer.offsets.refusal import Refusal
from saferetry._worker.consumer.offsets.streak import StoredStreak
from saferetry._worker.consumer.topic import Topic
from saferetry._worker.kafka.origins import Origin
from saferetry._worker.outbox.report import OutboxReport


@dataclass(frozen=True, slots=True)
class Release:
    """The work that an app's code can process.

    Attributes:
        topics: those that have a handler, each with its dead-letter topic if it has one.
        functions: the names of the after-commit functions.
    """

    topics: Mapping[str, str | None]
    functions: Collection[str]

    @classmethod
    def of(cls, topics: Iterable[Topic], functions: Iterable[str]) -> Release:
        """Return the release that has these topics and functions."""
        return cls({topic.name: topic.dead_letters for topic in topics}, frozenset(functions))


@dataclass(frozen=True, slots=True)
class PartitionReport:
    """A partition's stored offset, and the offsets that Kafka retains. None is unknown.

    Attributes:
        number: the partition's number.
        offset: the stored offset.
        log: the offsets that Kafka retains, as far as the app's consumers may read.
        high_watermark: the end of the log including open transactions, read before `log`.
        refusal: why a consumer does not use the stored offset.
        missing: why a consumer does not start without one.
        in_flight: the next message, if a consumer has found it slow.
        oldest: the age of the next message in seconds, if one is waiting.
        is_undecided: several offsets are stored, and only the topic's ID would tell which counts.
    """

    number: int
    offset: int | None = None
    log: range | None = None
    high_watermark: int | None = None
    refusal: Refusal | None = None
    missing: MissingOffset | None = None
    in_flight: InFlight | None = None
    oldest: float | None = None
    is_undecided: bool = False

    @property
    def end(self) -> int | None:
        """The offset that the next produced message will get."""
        return None if self.log is None else max(self.log.stop, self.high_watermark or 0)

    @property
    def open_transaction(self) -> int | None:
        """The offset from which an open Kafka transaction holds consumers back, if one does."""
        return None if self.log is None or self.log.stop == self.end else self.log.stop

    @property
    def lag(self) -> int | None:
        """How far the stored offset is behind the end; None if unknown, or if it is beyond it."""
        if self.refusal is not None:
            return None
        if self.offset is None or self.end is None or self.offset > self.end:
            return None
        return self.end - self.offset


@dataclass(slots=True)
class WaitingLetters:
    """The failed messages of one app and topic that have not taken effect.

    Attributes:
        app: the app's name.
        topic: the messages' own topic.
        count: how many there are, including those whose letters are lost.
        offsets: those of their letters, by dead-letter topic and partition, as far as stored.
    """

    app: str
    topic: str
    count: int = 0
    offsets: dict[tuple[str, int], array[int]] = field(default_factory=dict)

    @property
    def letter_topics(self) -> list[str]:
        """The dead-letter topics that are known to have been given these letters."""
        return sorted({topic for topic, _ in self.offsets})

    def add(self, letter: Origin | None) -> None:
        """Count a message, whose letter has this position if that is known."""
        self.count += 1
        if letter is not None:
            place = (letter.topic, letter.partition)
            self.offsets.setdefault(place, array("q")).append(letter.offset)

    def count_deleted(self, log_starts: Mapping[tuple[str, int], int]) -> int:
        """Return how many of the letters lie before the start of their log."""
        return sum(
            offset < log_starts.get(place, 0)
            for place, offsets in self.offsets.items()
            for offset in offsets
        )


@dataclass(frozen=True, kw_only=True, slots=True)
class TopicReport:
    """The progress and the failures of one topic's handler.

    Attributes:
        name: the topic's name.
        partitions: all of them, or without Kafka those that have a stored offset.
        streak: its consecutive failures, if the latest message has failed.
        dead_letter_topic: None if the handler has none, or is not known.
        letters: the failed messages that have not taken effect.
        lost_letters: the origins of those that Kafka has deleted. If that is unknown, this is None
            and they count as waiting.
    """

    name: str
    partitions: Sequence[PartitionReport]
    streak: StoredStreak | None
    dead_letter_topic: str | None
    letters: WaitingLetters
    lost_letters: Sequence[str] | None

    @property
    def waiting_letters(self) -> int:
        """How many dead letters a redrive would process."""
        return max(0, self.letters.count - len(self.lost_letters or ()))


@dataclass(frozen=True, slots=True)
class MisfitTimer:
    """A waiting timer that its function could not run.

    Attributes:
        function: the function's name.
        id: the timer's ID.
        reason: why not, and the remedy if one is known. It has no argument's value.
    """

    function: str
    id: str
    reason: str


@dataclass(frozen=True, kw_only=True, slots=True)
class AppReport:
    """All that is stored about an app's pending work.

    Attributes:
        app: the app's name.
        database: the name of its database.
        release: what its code can process, or None if only its name is known.
        topics: those that it has handlers for or, without a `release`, has consumed.
        outbox: its pending messages and calls.
        other_letters: those of its other topics, and of the other apps in the database.
        other_outboxes: those of the other apps in the database, by name.
        is_standalone: whether the server lacks transactions.
        unreadable: the collections that are left out for lack of a privilege.
        kafka_errors: why a part of Kafka's state is unknown.
        misfits: one timer for each function that has such timers, if any were tried.
    """

    app: str
    database: str
    release: Release | None
    topics: Sequence[TopicReport]
    outbox: OutboxReport
    other_letters: Sequence[WaitingLetters]
    other_outboxes: Mapping[str, OutboxReport]
    is_standalone: bool
    unreadable: Sequence[str]
    kafka_errors: Sequence[str] = ()
    misfits: Sequence[MisfitTimer] = ()
