"""Setting an app's progress by hand, so that messages are done again or passed over: `saferetry replay`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from confluent_kafka import Consumer, KafkaException, TopicPartition

from saferetry._kafka.assignment import ANSWER, look_up, mark
from saferetry._kafka.offsets import Progress, collection_of
from saferetry._steps import play
from saferetry._validation import require
from saferetry.errors import SafeRetryError


@dataclass(frozen=True, slots=True)
class Position:
    """How far an app is in a partition.

    Attributes:
        progress: the partition's.
        oldest, end: the first message that Kafka still has, and the next one that will come.
        committed: the offset that Kafka has for the app, or None.
    """

    progress: Progress
    oldest: int
    end: int
    committed: int | None

    def __str__(self) -> str:
        return f"{self.progress}: next {self.progress.next}, committed {self.committed}, earliest {self.oldest}"

    @property
    def next(self) -> int | None:
        """The first message that is not done, or None: the app has never been here."""
        return self.committed if self.progress.next is None else self.progress.next

    def target(self, start: str) -> int:
        """Return the offset that "earliest", "committed" or a number means here.

        Raises:
            ConfigurationError: it is none of them.
        """
        if start == "committed":  # where there is none, it stays
            return next(
                offset
                for offset in (self.committed, self.progress.next, self.oldest)
                if offset is not None
            )
        require(
            start == "earliest" or start.isdecimal(),
            f"an offset is a number, earliest or committed, not {start!r}",
        )
        offset = self.oldest if start == "earliest" else max(self.oldest, int(start))
        end = max(self.end, self.next or 0)  # Tansu counts batches
        require(
            offset <= end,
            f"{self.progress} ends at {end}: {offset} would pass over messages that are yet to come",
        )
        return offset


def positions(
    client: Any, database: str, app: str, topic: str, kafka: Mapping[str, str]
) -> Iterator[Position]:
    """Return how far an app is in each partition of a topic.

    Raises:
        SafeRetryError: the topic cannot be read.
    """
    reader = Consumer({**kafka, "group.id": app})
    try:
        numbers = sorted(reader.list_topics(topic, timeout=ANSWER).topics[topic].partitions)
        require(numbers, f"there is no topic {topic!r} at {kafka.get('bootstrap.servers')}")
        places = [TopicPartition(topic, number) for number in numbers]
        for progress, place in look_up(
            reader, places, kafka, app, collection_of(client, database), play
        ):
            oldest, end = reader.get_watermark_offsets(place, timeout=ANSWER)
            yield Position(progress, oldest, end, place.offset if place.offset >= 0 else None)
    except KafkaException as exc:
        raise SafeRetryError(f"Kafka: {exc.args[0].str()}") from exc
    finally:
        reader.close()


def go_to(moves: Mapping[Position, int], app: str, kafka: Mapping[str, str]) -> None:
    """Set an app's progress; tell Kafka too, whose older offset would count as somebody's newer wish."""
    news = []
    for position, offset in moves.items():
        progress = position.progress
        play(progress.put(offset))
        news.append(
            TopicPartition(progress.topic, progress.partition, offset, metadata=mark(progress))
        )
    teller = Consumer({**kafka, "group.id": app})
    with suppress(KafkaException):  # a running consumer tells it by itself
        teller.commit(offsets=news, asynchronous=False)
    teller.close()
