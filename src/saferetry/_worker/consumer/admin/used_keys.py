"""Finding the idempotency keys that a range of a topic's messages has used.

A record names the position of its message, but a position does not identify a message: a recreated
topic uses it again. So a record counts only if Kafka still has its very message there. The key is
never derived anew, because the corrected release may derive another one, or none.

The records in the range wait in a temporary database, so the memory depends on no number of them.
"""

import datetime as dt
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, closing
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import bson
from bson import MaxKey, MinKey
from confluent_kafka import Message

from saferetry._base.steps import Steps
from saferetry._client.driver.types import Document
from saferetry._handlers.idempotency.store import CREATED_FIELD
from saferetry._values.serialization import VERBATIM_CODEC
from saferetry._worker.consumer.admin.digests import temporary_database
from saferetry._worker.consumer.admin.reading import read_partition
from saferetry._worker.consumer.admin.seek import Position
from saferetry._worker.consumer.key_content import COPY_FIELDS, is_record_of
from saferetry._worker.consumer.keys import ORIGIN_FIELD
from saferetry._worker.consumer.offsets.letter_state import records_of
from saferetry._worker.consumer.processing.redrive_record import RedriveRecords
from saferetry._worker.kafka.config import KafkaConfig
from saferetry._worker.kafka.messages import offset_of, origin_of
from saferetry._worker.kafka.origins import Origin, parse_origin

_PAGE_LENGTH = 2_000  # records

# Shows a count during a block. It takes a description and the final count, if that is known, and
# provides a function that adds to the count.
type Counting = Callable[[str, int | None], AbstractContextManager[Callable[[int], None]]]


class UsedKey(NamedTuple):
    """A key, and the message that has taken effect under it."""

    origin: Origin
    key: str
    used_at: dt.datetime
    is_corrected: bool  # whether the handler got another value than the one in Kafka


@dataclass(slots=True)
class KeyCounts:
    """How the records under a topic's name divide. Only those that are `found` are forgotten.

    Attributes:
        found: Their messages are in the range.
        outside: Their messages lie before the range, in its partitions.
        last_outside: When the latest of those was used.
        without_message: Kafka has deleted their messages, or has others in their place.
        of_other_partitions: Their messages are in partitions that are not rewound.
        of_other_topics: Another topic with the same `name` has used them.
        of_functions: An `@app.once` function has used them, so they name no message.
        messages_without_record: How many processed messages of the range no record names.
    """

    found: int = 0
    outside: int = 0
    last_outside: dt.datetime | None = None
    without_message: int = 0
    of_other_partitions: int = 0
    of_other_topics: int = 0
    of_functions: int = 0
    messages_without_record: int = 0


class UsedKeys:
    """The keys that were first used from some offsets on. Close it after use. Not thread-safe.

    The range has no end, because an earlier seek may have rewound without forgetting.

    Args:
        name: What the keys are stored under.
        starts: The first offset of the range, for some partitions of one topic.
        redrives: The app's records of failed messages.
        config: The settings of the Kafka clients.

    Attributes:
        counts: What `search` has seen.
    """

    def __init__(
        self,
        name: str,
        starts: Mapping[Position, int],
        redrives: RedriveRecords,
        config: KafkaConfig,
    ) -> None:
        self.counts = KeyCounts()
        first = next(iter(starts))
        self._topic = first.store.topic
        self._records = first.store.records
        self._run_steps = first.run_steps
        self._owner = {"app": first.store.app, "handler": name}
        self._starts = starts
        self._positions = {position.store.partition: position for position in starts}
        self._redrives = redrives
        self._config = config
        self._database = temporary_database()
        self._database.executescript(
            "CREATE TABLE candidates (part INTEGER, position INTEGER, record BLOB);"
            "CREATE INDEX by_origin ON candidates (part, position);"
            "CREATE TABLE found (part INTEGER, position INTEGER, record BLOB, corrected INTEGER)"
        )

    def search(self, counting: Counting) -> None:
        """Read each record under the name once, and compare those in the range with the log.

        Raises:
            SafeRetryError: A partition cannot be read.
        """
        with counting("Reading records", None) as advance:
            for record in self._read_records():
                self._sort(record)
                advance(1)
        corrections = self._run_steps(self._read_corrections())
        with counting("Comparing messages", None) as advance:
            for position in self._starts:
                for message in self._read_range(position):
                    self._compare(position, message, corrections)
                    advance(1)

    def __iter__(self) -> Iterator[UsedKey]:
        """Yield the keys that were found, by partition and offset."""
        rows = self._database.execute("SELECT * FROM found ORDER BY rowid")
        for partition, offset, encoded, is_corrected in rows:
            record = bson.decode(encoded, VERBATIM_CODEC)
            origin = Origin(self._topic, partition, offset)
            used_at = record[CREATED_FIELD].replace(tzinfo=dt.UTC)
            yield UsedKey(origin, record["_id"]["key"], used_at, bool(is_corrected))

    def close(self) -> None:
        """Free the memory and the file."""
        self._database.close()

    def _read_records(self) -> Iterator[Document]:
        # The server does not filter, so that each of its replies costs it only one page.
        first, last = ({**self._owner, "key": end} for end in (MinKey(), MaxKey()))
        fields = [ORIGIN_FIELD, CREATED_FIELD, *COPY_FIELDS]
        query = {"_id": {"$gt": first, "$lt": last}}
        cursor = self._records.find(query, fields, batch_size=_PAGE_LENGTH)

        def read_page() -> Steps[list[Document]]:
            page: list[Document] = yield partial(cursor.to_list, _PAGE_LENGTH)
            return page

        while page := self._run_steps(read_page()):
            yield from page

    def _sort(self, record: Document) -> None:
        """Count a record, and keep it for the comparison if it names a position in the range."""
        counts = self.counts
        if (origin := parse_origin(record.get(ORIGIN_FIELD, ""))) is None:
            counts.of_functions += 1
            return
        position = self._positions.get(origin.partition)
        if origin.topic != self._topic:
            counts.of_other_topics += 1
        elif position is None:
            counts.of_other_partitions += 1
        elif origin.offset < position.earliest:
            counts.without_message += 1
        elif origin.offset < self._starts[position]:
            counts.outside += 1
            used_at = record[CREATED_FIELD]
            counts.last_outside = max(counts.last_outside or used_at, used_at)
        else:
            counts.without_message += 1  # until it is found
            encoded = bson.encode(record, codec_options=VERBATIM_CODEC)
            row = (origin.partition, origin.offset, encoded)
            self._database.execute("INSERT INTO candidates VALUES (?, ?, ?)", row)

    def _read_corrections(self) -> Steps[dict[str, dict[str, str]]]:
        """Return the hashes of the values of `redrive --value-file`, by origin and by digest."""
        query = {**records_of(self._redrives.app, self._topic), "corrected": {"$exists": True}}
        corrections: dict[str, dict[str, str]] = {}
        for each in (yield lambda: self._redrives.collection.find(query).to_list()):
            by_digest = corrections.setdefault(each["_id"]["origin"], {})
            by_digest[each["_id"]["digest"]] = each["corrected"]
        return corrections

    def _read_range(self, position: Position) -> Iterator[Message]:
        """Yield a partition's messages in the range, up to the last that has been processed."""
        store = position.store
        query = "SELECT coalesce(max(position), -1) FROM candidates WHERE part = ?"
        (last_recorded,) = self._database.execute(query, [store.partition]).fetchone()
        last = max(last_recorded, store.loaded_position.offset - 1)
        start = max(self._starts[position], position.earliest)
        if start > last:
            return
        # A log may have been truncated since an interrupted command has chosen its start.
        with closing(read_partition(self._config, store, min(start, position.end))) as messages:
            for message in messages:
                if start <= offset_of(message) <= last:
                    yield message
                if offset_of(message) >= last:
                    return  # the next batch may be damaged

    def _compare(
        self, position: Position, message: Message, corrections: Mapping[str, Mapping[str, str]]
    ) -> None:
        correction = None
        if by_digest := corrections.get(origin_of(message)):
            correction = by_digest.get(self._redrives.of(message).digest)
        place = (position.store.partition, offset_of(message))
        query = "SELECT record FROM candidates WHERE part = ? AND position = ?"
        found = 0
        for (encoded,) in self._database.execute(query, place).fetchall():
            record = bson.decode(encoded, VERBATIM_CODEC)
            is_own = is_record_of(record, message)
            if is_own or (correction is not None and is_record_of(record, message, correction)):
                row = (*place, encoded, not is_own)
                self._database.execute("INSERT INTO found VALUES (?, ?, ?, ?)", row)
                found += 1
        self.counts.found += found
        self.counts.without_message -= found
        if not found and offset_of(message) < position.store.loaded_position.offset:
            self.counts.messages_without_record += 1
