"""Copying the stored offsets to Kafka, for lag monitoring and as evidence that they existed."""

import logging
from collections.abc import Iterable, Sequence

from confluent_kafka import Consumer, KafkaError, TopicPartition

from saferetry._base import backoff, clock
from saferetry._worker.consumer.offsets.assignment import tagged_offset
from saferetry._worker.consumer.offsets.store import OffsetStore
from saferetry._worker.kafka.errors import is_transient_kafka_error

_log = logging.getLogger("saferetry")


class OffsetCommitter:
    """Commits one consumer's offsets until Kafka confirms them. For the thread that polls."""

    def __init__(self) -> None:
        self._confirmed: dict[tuple[str, int], int] = {}
        self._in_flight = 0
        self._logged_codes: set[int] = set()

    @property
    def is_idle(self) -> bool:
        """Whether every commit has been answered."""
        return self._in_flight <= 0

    def commit(self, consumer: Consumer, stores: Iterable[OffsetStore]) -> None:
        """Send the offsets stored in MongoDB, never later ones, without waiting for the answer."""
        if offsets := self._unconfirmed(stores):
            consumer.commit(offsets=offsets)
            self._in_flight += 1

    def flush(self, consumer: Consumer, stores: Sequence[OffsetStore], timeout: float) -> None:
        """Commit until all is confirmed or `timeout` seconds pass, discarding polled messages."""
        deadline = clock.monotonic() + timeout
        while clock.monotonic() < deadline:
            # A partition that has been revoked meanwhile is its next owner's to commit.
            assigned = {(each.topic, each.partition) for each in consumer.assignment()}
            stores = [store for store in stores if (store.topic, store.partition) in assigned]
            if not self._unconfirmed(stores):
                return
            if self.is_idle:
                self.commit(consumer, stores)
            consumer.poll(backoff.LAST_COMMIT.after())

    def forget(self, store: OffsetStore) -> None:
        """Commit a partition's offset again, because others may have changed it."""
        self._confirmed.pop((store.topic, store.partition), None)

    def on_commit(self, error: KafkaError | None, results: list[TopicPartition]) -> None:
        """Note Kafka's answer to a commit."""
        # A synchronous commit is reported too, although it was not counted.
        self._in_flight = max(0, self._in_flight - 1)
        for result in results:
            refusal = result.error or error
            if refusal is None:
                self._confirmed[result.topic, result.partition] = result.offset
            elif not is_transient_kafka_error(refusal) and refusal.code() not in self._logged_codes:
                self._logged_codes.add(refusal.code())
                _log.warning("Kafka refuses the offsets of %s: %s", result.topic, refusal.str())

    def _unconfirmed(self, stores: Iterable[OffsetStore]) -> list[TopicPartition]:
        return [
            tagged_offset(store, offset)
            for store in stores
            if (offset := store.next_offset) is not None
            and offset != self._confirmed.get((store.topic, store.partition))
        ]
