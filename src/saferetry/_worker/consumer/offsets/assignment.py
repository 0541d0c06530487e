"""Choosing where an assigned partition starts, from its offsets in MongoDB and in Kafka.

Offsets that saferetry commits to Kafka are tagged in their metadata. That distinguishes them from
offsets set by an admin tool or by another kind of consumer.
"""

import logging

from confluent_kafka import Consumer, TopicPartition

from saferetry._client.driver.types import AnyCollection
from saferetry._worker.consumer.offsets.missing import (
    MissingOffset,
    lost_offset,
    start_not_chosen,
    unfinished_move,
)
from saferetry._worker.consumer.offsets.store import UNKNOWN_TOPIC_IDS, OffsetStore
from saferetry._worker.consumer.offsets.topic_offsets import TopicOffsets
from saferetry._worker.kafka.cluster import REQUEST_TIMEOUT, ClusterInfo, answered, log_ranges
from saferetry._worker.kafka.config import KafkaConfig, OffsetReset
from saferetry._worker.runtime.blocking import StepRunner

_TAG_PREFIX = "saferetry "
_PROBE_METADATA = "?"

_log = logging.getLogger("saferetry")


def tagged_offset(store: OffsetStore, offset: int) -> TopicPartition:
    """Return an offset to commit to Kafka, tagged so that it can later be recognized as ours."""
    tag = _TAG_PREFIX + store.topic_id
    return TopicPartition(store.topic, store.partition, offset, metadata=tag)


def is_foreign(committed: TopicPartition, store: OffsetStore) -> bool:
    """Return whether a tool or another kind of consumer has committed the group's offset."""
    return _is_usable(committed, store) and not _is_ours(committed, store)


def is_own(committed: TopicPartition, store: OffsetStore) -> bool:
    """Return whether saferetry has committed the group's offset, for this very topic."""
    return _is_usable(committed, store) and _is_ours(committed, store)


class StartResolver:
    """Gives assigned partitions their stored offsets, in a few requests for all of them.

    The offset stored in MongoDB wins, unless someone has moved the group's offset in Kafka forward
    in order to skip messages.

    Use it only in the polling thread. confluent-kafka's `committed` hangs if one thread calls it
    while another polls.
    """

    def __init__(
        self,
        consumer: Consumer,
        config: KafkaConfig,
        collection: AnyCollection,
        run_steps: StepRunner,
    ) -> None:
        self._consumer = consumer
        self._config = config
        self._collection = collection
        self._run_steps = run_steps
        self._keeps_metadata: bool | None = None

    def resolve(self, partitions: list[TopicPartition], cluster: ClusterInfo) -> list[OffsetStore]:
        """Return the stores of those partitions whose start is known. Ask again for the others.

        Raises:
            KafkaException: A lookup has failed.
            OffsetMovedError: Another consumer is using a partition; try again.
            SafeRetryError: It is impossible to know which messages have been processed.
        """
        # Kafka is read first: an offset is always stored before it is committed.
        commits = answered(self._consumer.committed(partitions, timeout=REQUEST_TIMEOUT))
        topics = {
            name: TopicOffsets(self._collection, self._config.app, name, cluster)
            for name in {committed.topic for committed in commits}
        }
        for offsets in topics.values():
            self._run_steps(offsets.load())

        resolved = []
        new = {}
        for committed in commits:
            store = self._run_steps(topics[committed.topic].open(committed.partition))
            store.check_not_refused()
            store.is_assigned = True
            if store.next_offset is None:
                store.starts_at_foreign_commit = is_foreign(committed, store)
                new[committed] = store
            elif self._follow_external_reset(store, committed):
                resolved.append(store)

        logs = log_ranges(self._consumer, [each for each in new if cluster.has_leader(each)])
        for name, offsets in topics.items():
            starts = {
                store: self._initial_offset(offsets, store, committed, logs[committed])
                for committed, store in new.items()
                if store.topic == name and committed in logs
            }
            self._run_steps(offsets.create(starts))
        return resolved + [store for store in new.values() if store.next_offset is not None]

    def _initial_offset(
        self, offsets: TopicOffsets, store: OffsetStore, committed: TopicPartition, log: range
    ) -> int:
        """Choose the start of a partition that has no stored offset."""
        if missing := missing_offset(offsets, store, committed, self._config.offset_reset):
            raise store.missing_offset_error(missing)
        if _is_usable(committed, store):
            start = committed.offset
        elif self._config.offset_reset == "latest" and not offsets.was_added(store.partition):
            start = log.stop
        else:
            start = log.start
        if log:
            _log.warning(
                "%s: first start, at offset %s; messages already in the partition: %s",
                store,
                start,
                len(log),
            )
        return start

    def _follow_external_reset(self, store: OffsetStore, committed: TopicPartition) -> bool:
        """Adopt a later offset that someone else has committed; return False if that is unknown."""
        stored = store.loaded_position.offset
        if not is_foreign(committed, store) or committed.offset == stored:
            return True
        if self._keeps_metadata is None:
            has_metadata = bool(committed.metadata)
            self._keeps_metadata = has_metadata or keeps_metadata(self._consumer, committed)
            if self._keeps_metadata is False:
                _log.warning(
                    "this broker does not store offset metadata: if a tool moves the group's "
                    "offset forward, the change is ignored"
                )
        if not self._keeps_metadata:
            return self._keeps_metadata is not None

        _log.warning(
            "%s: a tool or another consumer has moved the group's offset from %s to %s. Moving it "
            "forward skips messages, but moving it back has no effect: to reprocess messages, use "
            "`saferetry seek %s %s`",
            store,
            stored,
            committed.offset,
            store.app,
            store.topic,
        )
        if committed.offset > stored:
            pending = store.pending_dead_letter
            self._run_steps(store.advance(committed.offset, pending_dead_letter=pending))
            self._run_steps(store.load())
        return True


def keeps_metadata(consumer: Consumer, committed: TopicPartition) -> bool | None:
    """Commit an offset to see if the broker stores its metadata; None if that stays unknown."""
    probe = TopicPartition(
        committed.topic, committed.partition, committed.offset, metadata=_PROBE_METADATA
    )
    if not answered(consumer.commit(offsets=[probe], asynchronous=False)):
        return None
    query = TopicPartition(committed.topic, committed.partition)
    answers = answered(consumer.committed([query], timeout=REQUEST_TIMEOUT))
    if not answers or answers[0].offset != committed.offset:
        return None
    return bool(answers[0].metadata)


def missing_offset(
    offsets: TopicOffsets, store: OffsetStore, committed: TopicPartition, reset: OffsetReset
) -> MissingOffset | None:
    """Return why a partition cannot start for lack of a stored offset, or None if it can.

    Args:
        offsets: Those of its topic, read after `committed`.
        store: Its own.
        committed: The group's offset in Kafka.
        reset: The value of `auto.offset.reset`.
    """
    is_usable = _is_usable(committed, store)
    if store.next_offset is not None or (is_usable and not _is_ours(committed, store)):
        return None
    # First, because after a move neither end of this log is where the database has got to.
    if former_cluster := offsets.former_cluster(store.partition):
        return unfinished_move(store.app, store.topic, former_cluster)
    if is_usable:
        was_added = offsets.predates(store.partition)
        return lost_offset(store.app, str(store), committed.offset, was_added=was_added)
    return start_not_chosen(str(store)) if reset == "error" else None


def _is_ours(committed: TopicPartition, store: OffsetStore) -> bool:
    """Return whether saferetry committed this offset, and not for a topic known to be another."""
    metadata = committed.metadata or ""
    if not metadata.startswith(_TAG_PREFIX):
        return False
    known_ids = {metadata.removeprefix(_TAG_PREFIX), store.topic_id} - UNKNOWN_TOPIC_IDS
    return len(known_ids) <= 1


def _is_usable(committed: TopicPartition, store: OffsetStore) -> bool:
    """Return whether Kafka has an offset, other than one of a deleted topic of the same name."""
    is_tagged = (committed.metadata or "").startswith(_TAG_PREFIX)
    is_stale = is_tagged and not _is_ours(committed, store)
    return committed.offset >= 0 and not is_stale
