"""The polling thread: group membership, fetching, backpressure and offset commits to Kafka.

Handlers never run in this thread, so a slow or retrying one cannot cost the group membership.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Iterable, Mapping

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, TopicPartition
from pymongo.errors import PyMongoError

from saferetry._driver.types import AnyClient, AnyCollection
from saferetry._kafka.assignment import load_offsets, resolve_start_offset, tagged_offset
from saferetry._kafka.blocking import StepRunner
from saferetry._kafka.cluster import REQUEST_TIMEOUT, describe_cluster
from saferetry._kafka.config import KafkaConfig
from saferetry._kafka.dead_letters import DeadLetterProducer
from saferetry._kafka.messages import offset_of, topic_partition_of
from saferetry._kafka.offsets import OffsetMovedError
from saferetry._kafka.partition import Partition
from saferetry._kafka.retries import is_transient_kafka_error, retry_until
from saferetry._kafka.topic import Topic
from saferetry.errors import ConfigurationError, SafeRetryError

# All durations are in seconds.
_POLL_TIMEOUT = 0.05
_COMMIT_INTERVAL = 1.0
_REVOKE_TIMEOUT = 5.0  # for the batches in flight to finish
_CLOSE_TIMEOUT = 5.0
_SUSPENSION_THRESHOLD = 1.0  # a longer gap between polls means that the process was suspended

_MAX_POLL_MESSAGES = 500

# The buffer utilization at which fetching is paused and resumed.
_PAUSE_ABOVE = 1.0
_RESUME_AT = 0.5

_log = logging.getLogger("saferetry")


class GroupConsumer:
    """A member of the app's consumer group, which feeds messages to its assigned partitions.

    Only `partitions` and `messages_arrived` may be used outside the polling thread.

    Args:
        config: The Kafka settings.
        topics: The topics to consume.
        client: The app's MongoDB client.
        collection: The offsets collection.
        run_steps: Runs MongoDB operations.
        stopping: Ends polling and retries when it is set.

    Attributes:
        messages_arrived: Set whenever a message is buffered, to wake idle workers.

    Raises:
        ConfigurationError: A setting is invalid, or a topic is missing or not readable.
        SafeRetryError: Kafka is unreachable.
    """

    def __init__(
        self,
        config: KafkaConfig,
        topics: Iterable[Topic],
        client: AnyClient,
        collection: AnyCollection,
        run_steps: StepRunner,
        stopping: threading.Event,
    ) -> None:
        self.messages_arrived = threading.Event()
        self._config = config
        self._topics = {topic.name: topic for topic in topics}
        self._client = client
        self._collection = collection
        self._run_steps = run_steps
        self._stopping = stopping
        self._partitions: dict[TopicPartition, Partition] = {}

        dead_letter_topics = [
            topic.dead_letters for topic in self._topics.values() if topic.dead_letters
        ]
        # Report bad settings and missing topics before any message is consumed.
        describe_cluster(config.settings, list({*self._topics, *dead_letter_topics}))
        self._consumer = Consumer(config.for_consumer())
        self._dead_letters = DeadLetterProducer(config) if dead_letter_topics else None

    def partitions(self) -> tuple[Partition, ...]:
        """Return a snapshot of the assigned partitions. Thread-safe."""
        return tuple(self._partitions.values())

    def subscribe(self) -> None:
        """Join the consumer group. Partitions are assigned later, during polling."""
        self._consumer.subscribe(
            list(self._topics),
            on_assign=self._on_assign,
            on_revoke=self._on_revoke,
            on_lost=self._on_revoke,
        )
        _log.info("%s is waiting for partitions of %s", self._config.app, ", ".join(self._topics))

    def poll_until_stopped(self) -> None:
        """Fetch messages, supervise the partitions and commit offsets until `stopping` is set.

        Raises:
            SafeRetryError: A handler hangs, or Kafka reports a permanent error.
        """
        awake_since = time.monotonic()
        polled_at = awake_since
        committed_at = awake_since
        while not self._stopping.is_set():
            self._fetch()
            now = time.monotonic()
            if now - polled_at > _SUSPENSION_THRESHOLD:
                awake_since = now
            polled_at = now

            for topic_partition, partition in self._partitions.items():
                self._check_not_stuck(partition, seconds_awake=now - awake_since)
                if partition.rewind_to is not None:
                    self._seek(topic_partition, partition.rewind_to)
                    partition.finish_rewind()
                else:
                    self._apply_backpressure(topic_partition, partition)

            if now - committed_at > _COMMIT_INTERVAL:
                committed_at = now
                self._commit_offsets(self._partitions)

    def close(self) -> None:
        """Release all partitions and leave the group."""
        self._on_revoke(self._consumer, list(self._partitions))
        # In a separate thread, because an unresponsive broker would block it for minutes.
        closing = threading.Thread(target=self._consumer.close, daemon=True)
        closing.start()
        closing.join(_CLOSE_TIMEOUT)

    # Polling

    def _fetch(self) -> None:
        """Wait briefly for a message, then buffer it together with any others that are ready."""
        first = self._consumer.poll(_POLL_TIMEOUT)
        if first is None:
            return
        for message in [first, *self._consumer.consume(_MAX_POLL_MESSAGES, 0)]:
            error = message.error()
            if error is not None:
                self._handle_error(message, error)
            elif (partition := self._partitions.get(topic_partition_of(message))) is not None:
                partition.buffer.append(message)
                self.messages_arrived.set()

    def _check_not_stuck(self, partition: Partition, seconds_awake: float) -> None:
        """Enforce `max.poll.interval.ms` on the batch in flight.

        Only the last `seconds_awake` count, so that a handler is not blamed for the time in which
        the process or the machine was suspended.
        """
        limit = self._config.max_poll_interval
        if min(partition.seconds_in_flight or 0.0, seconds_awake) > limit:
            raise SafeRetryError(
                f"{partition.topic.handler.name} has been processing {partition.store} offset "
                f"{offset_of(partition.buffer.first)} for longer than max.poll.interval.ms "
                f"({limit:g} s). The consumer has stopped so that the partition can be reassigned"
            )

    def _apply_backpressure(self, topic_partition: TopicPartition, partition: Partition) -> None:
        """Pause fetching when a partition's buffer is full, and resume when it has room again."""
        utilization = partition.buffer.utilization
        if partition.is_fetch_paused and utilization <= _RESUME_AT:
            partition.is_fetch_paused = False
            self._consumer.resume([topic_partition])
        elif not partition.is_fetch_paused and utilization > _PAUSE_ABOVE:
            partition.is_fetch_paused = True
            self._consumer.pause([topic_partition])

    def _seek(self, topic_partition: TopicPartition, offset: int) -> None:
        """Continue fetching a partition from another offset."""
        # librdkafka refuses to seek after an out-of-range offset, so reassign the partition.
        self._consumer.incremental_unassign([topic_partition])
        start = TopicPartition(topic_partition.topic, topic_partition.partition, offset)
        self._start_fetching([start])
        self._partitions[topic_partition].is_fetch_paused = False

    def _start_fetching(self, starts: list[TopicPartition]) -> None:
        self._consumer.incremental_assign(starts)
        # A partition that was paused when it was unassigned would silently stay paused.
        self._consumer.resume(starts)

    def _commit_offsets(self, partitions: Mapping[TopicPartition, Partition]) -> None:
        """Commit the offsets stored in MongoDB, never later ones, and refresh the watermarks."""
        offsets = []
        for topic_partition, partition in partitions.items():
            _, end = self._consumer.get_watermark_offsets(topic_partition, cached=True)
            partition.high_watermark = end
            offset = partition.store.next_offset
            if offset is not None and offset != partition.committed_offset:
                partition.committed_offset = offset
                offsets.append(tagged_offset(partition.store, offset))
        if offsets:
            # The commit is asynchronous; closing the consumer sends any that are outstanding.
            self._consumer.commit(offsets=offsets)

    def _handle_error(self, message: Message, error: KafkaError) -> None:
        if error.code() == KafkaError._AUTO_OFFSET_RESET:
            self._handle_offset_out_of_range(topic_partition_of(message), offset_of(message))
        elif error.code() == KafkaError.INCONSISTENT_GROUP_PROTOCOL:
            raise ConfigurationError(
                f"other consumers in the group {self._config.app!r} use a different "
                "partition.assignment.strategy: stop them first"
            )
        elif not is_transient_kafka_error(error) and error.code() != KafkaError._PARTITION_EOF:
            raise SafeRetryError(
                f"Kafka reported a permanent error for {message.topic()!r}: {error.name()}"
            ) from KafkaException(error)

    def _handle_offset_out_of_range(self, topic_partition: TopicPartition, offset: int) -> None:
        """Continue at the earliest message, because the log no longer has the one at `offset`.

        Raises:
            SafeRetryError: The offset lies beyond the end of the log.
        """
        earliest, end = self._consumer.get_watermark_offsets(
            topic_partition, timeout=REQUEST_TIMEOUT
        )
        store = self._partitions[topic_partition].store
        if offset > end:
            raise SafeRetryError(
                f"{store} ends at offset {end}, but messages up to {offset} have been processed: "
                "this is a different cluster, or the log was truncated. Set the offset with "
                f"`saferetry replay {store.app} {store.topic}`"
            )
        _log.warning(
            "%s: %s messages were deleted before they were processed", store, earliest - offset
        )
        self._seek(topic_partition, earliest)

    # Rebalancing

    def _on_assign(self, _consumer: Consumer, assigned: list[TopicPartition]) -> None:
        if assigned:
            retrying = retry_until(self._stopping)
            self._start_fetching(retrying(self._open_partitions, assigned))

    def _open_partitions(self, assigned: list[TopicPartition]) -> list[TopicPartition]:
        """Register newly assigned partitions and return the offsets to fetch them from."""
        config = self._config
        offsets = load_offsets(
            self._consumer, assigned, config.settings, config.app, self._collection, self._run_steps
        )
        starts = []
        for store, committed in offsets:
            start = resolve_start_offset(
                self._consumer, store, committed, self._run_steps, start_at_end=config.start_at_end
            )
            starts.append(TopicPartition(store.topic, store.partition, start))
            # As a key, a TopicPartition is compared without its offset.
            self._partitions[committed] = Partition(
                self._topics[store.topic], store, self._client, self._run_steps, self._dead_letters
            )
        return starts

    def _on_revoke(self, _consumer: Consumer, revoked: list[TopicPartition]) -> None:
        """Commit the offsets of processed messages, and leave the rest to the next owner."""
        partitions = {
            topic_partition: self._partitions.pop(topic_partition)
            for topic_partition in revoked
            if topic_partition in self._partitions
        }
        for partition in partitions.values():
            partition.revoke()

        deadline = time.monotonic() + _REVOKE_TIMEOUT
        for partition in partitions.values():
            # The lock is never released: no worker may process a revoked partition.
            if partition.lock.acquire(timeout=max(0.0, deadline - time.monotonic())):
                with contextlib.suppress(OffsetMovedError, PyMongoError):
                    partition.flush_offset()

        # The broker rejects commits from a member that has been evicted from the group.
        with contextlib.suppress(KafkaException):
            self._commit_offsets(partitions)
