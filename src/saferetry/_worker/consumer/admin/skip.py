"""Sending a partition's next messages to the dead letters, without running the handler.

The steps are those of a consumer whose message has failed: one compare-and-set moves the stored
offset past the message and marks its letter as pending, and the mark stays until Kafka has the
letter. Whoever finds a mark sends that letter, so a kill loses nothing.

The range ends at an absolute offset. With a count, a repetition would skip further messages.
"""

from collections.abc import Callable, Generator, Mapping
from contextlib import closing
from itertools import islice
from typing import cast

from confluent_kafka import Message

from saferetry._base.validation import require
from saferetry._handlers.idempotency.store import RecordStore
from saferetry._worker.consumer.admin.reading import read_partition
from saferetry._worker.consumer.admin.seek import Position
from saferetry._worker.consumer.offsets.store import (
    LogPosition,
    OffsetMovedError,
    offsets_collection,
)
from saferetry._worker.consumer.offsets.streak import FailureStreak
from saferetry._worker.consumer.processing.dead_letters import DeadLetterProducer
from saferetry._worker.consumer.processing.redrive_record import RedriveRecords
from saferetry._worker.kafka.cluster import describe_cluster
from saferetry._worker.kafka.config import KafkaConfig
from saferetry._worker.kafka.damage import DamagedBatchError
from saferetry._worker.kafka.messages import offset_of
from saferetry.errors import SafeRetryError


class SkippedError(SafeRetryError):
    """Names, in a dead letter, that an operator has skipped the message."""


class Skipper:
    """Skips messages of one partition, also beside a running consumer.

    Args:
        position: Where the app is in the partition.
        records: The app's idempotency records, for their client and database.
        kafka: librdkafka settings.
        destination: The dead-letter topic.

    Attributes:
        first: The stored offset at the start. No earlier message is skipped.
        skipped_count: How many messages the stored offset has been moved past.

    Raises:
        ConfigurationError: The dead-letter topic is missing, the partition has no stored offset,
            or its next messages have been deleted.
    """

    def __init__(
        self,
        position: Position,
        records: RecordStore,
        kafka: Mapping[str, object],
        destination: str,
    ) -> None:
        store = position.store
        require(
            store.next_offset is not None,
            f"{store.app!r} has no stored offset for {store} in the database "
            f"{records.database!r}: check the database, or start the consumer once",
        )
        store.check_not_refused()
        require(destination != store.topic, "the dead-letter topic must be another topic")
        self.first = cast("int", store.next_offset)
        self.skipped_count = 0
        require(
            self.first >= position.earliest,
            f"Kafka has deleted the next messages of {store}, which now starts at offset "
            f"{position.earliest}: give them up with {store.seek_command('earliest')}",
        )
        self._position = position
        self._store = store
        self._run_steps = position.run_steps
        self._config = KafkaConfig(store.app, kafka)
        self._destination = destination
        self._redrives = RedriveRecords(records.client, records.database, store.app)
        collection = offsets_collection(records.client, records.database)
        self._streak = FailureStreak(collection, store.app, store.topic)
        describe_cluster(self._config.settings, [destination])

    def upcoming(self, limit: int) -> list[Message]:
        """Return the next messages, up to any damaged batch, without changing anything.

        Raises:
            DamagedBatchError: The very next message is in such a batch.
        """
        found: list[Message] = []
        with closing(self._read(self.first)) as messages:
            try:
                for message in islice(messages, limit):
                    found.append(message)  # noqa: PERF402 - those before an error are kept
            except DamagedBatchError:
                if not found:
                    raise
        return found

    def count(self, through: int) -> int:
        """Return how many unprocessed messages there are up to and including an offset.

        Raises:
            ConfigurationError: The log does not reach that offset.
        """
        if through < self.first:
            return 0
        count = 0
        # The Tansu broker counts batches instead of messages, so its watermark can be too low.
        end = max(self._position.end, self.first)
        with closing(self._read(self.first)) as messages:
            for offset in map(offset_of, messages):
                count += offset <= through
                end = max(end, offset + 1)
                if offset >= through:
                    break
        require(through < end, f"{self._store} has no offset {through} yet: its last is {end - 1}")
        return count

    def owes_letter(self, through: int) -> bool:
        """Return whether an interrupted skip or consumer has left a letter in the range unsent."""
        pending = self._store.pending_dead_letter
        return pending is not None and pending <= through

    def skip(self, through: int, on_skipped: Callable[[int], None] = lambda _count: None) -> None:
        """Dead-letter the unprocessed messages up to and including an offset, and end the streak.

        Args:
            through: The offset of the last message to skip.
            on_skipped: Gets the number of messages that have been skipped since its last call.

        Raises:
            SafeRetryError: A letter cannot be sent, or the offset has been moved back.
        """
        producer = DeadLetterProducer(self._config)
        if self.first <= through:
            # First, because a repetition cannot tell that it is still to be done.
            self._run_steps(self._streak.reset())
        while True:
            self._run_steps(self._store.load())
            next_offset = self._store.loaded_position.offset
            if next_offset < self.first:
                raise SafeRetryError(
                    f"the offset of {self._store} has been moved back to {next_offset} in the "
                    "meantime, so the command has stopped: check what is still to be skipped"
                )
            try:
                if self.owes_letter(through):
                    self._send_owed(producer)
                if next_offset <= through:
                    self._skip_messages(producer, next_offset, through, on_skipped)
            except OffsetMovedError:
                continue  # a consumer has been faster
            return

    def _send_owed(self, producer: DeadLetterProducer) -> None:
        offset = cast("int", self._store.pending_dead_letter)
        message = None
        if offset >= self._position.earliest:
            with closing(self._read(offset)) as messages:
                message = next(messages, None)
        if message is None or offset_of(message) != offset:
            raise SafeRetryError(
                f"{self._store} offset {offset} has failed, and Kafka deleted it before its dead "
                "letter was confirmed: start the consumer once, which reports that, and repeat this"
            )
        self._send(producer, message, None)

    def _skip_messages(
        self,
        producer: DeadLetterProducer,
        start: int,
        through: int,
        on_skipped: Callable[[int], None],
    ) -> None:
        with closing(self._read(start)) as messages:
            for message in messages:
                offset = offset_of(message)
                if offset > through:
                    return
                epoch = message.leader_epoch()
                if epoch is not None and epoch >= 0:
                    self._store.epochs.record(LogPosition(offset + 1, epoch))
                self._store.landmarks.record([message])
                self._run_steps(self._store.advance(offset + 1, pending_dead_letter=offset))
                self.skipped_count += 1
                self._send(producer, message, SkippedError())
                on_skipped(1)
                if offset == through:
                    return  # the next batch may be damaged

    def _send(
        self, producer: DeadLetterProducer, message: Message, cause: Exception | None
    ) -> None:
        """Publish the pending dead letter, and clear its marker."""
        record = self._redrives.of(message)
        self._run_steps(record.note_failure())
        # If a backup was restored meanwhile, that note is wrong, and must get no letter.
        self._run_steps(self._store.check_unchanged())
        letter = producer.send(self._destination, message, cause)
        self._run_steps(record.note_letter(letter))
        self._run_steps(self._store.advance(cast("int", self._store.next_offset)))

    def _read(self, start: int) -> Generator[Message]:
        return read_partition(self._config, self._store, start)
