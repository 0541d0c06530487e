"""Choosing where an assigned partition starts, from its offsets in MongoDB and in Kafka.

Offsets that saferetry commits to Kafka are tagged in their metadata. That distinguishes them from
offsets set by an admin tool or by another kind of consumer.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping

from confluent_kafka import Consumer, KafkaException, TopicPartition

from saferetry._driver.types import AnyCollection
from saferetry._kafka.blocking import StepRunner
from saferetry._kafka.cluster import REQUEST_TIMEOUT, describe_cluster
from saferetry._kafka.offsets import OffsetStore
from saferetry._kafka.retries import is_broker_unavailable
from saferetry.errors import SafeRetryError

_TAG_PREFIX = "saferetry "
_PROBE_METADATA = "?"

_log = logging.getLogger("saferetry")


def tagged_offset(store: OffsetStore, offset: int) -> TopicPartition:
    """Return an offset to commit to Kafka, tagged so that it can later be recognized as ours."""
    return TopicPartition(store.topic, store.partition, offset, metadata=_tag(store))


def load_offsets(
    consumer: Consumer,
    partitions: list[TopicPartition],
    settings: Mapping[str, object],
    app: str,
    collection: AnyCollection,
    run_steps: StepRunner,
) -> Iterator[tuple[OffsetStore, TopicPartition]]:
    """Yield each partition's stored offset in MongoDB and committed offset in Kafka."""
    # The IDs are not cached, because a topic may have been recreated.
    cluster = describe_cluster(settings, list({partition.topic for partition in partitions}))
    for committed in consumer.committed(partitions, timeout=REQUEST_TIMEOUT):
        store = OffsetStore(
            collection,
            cluster_id=cluster.cluster_id,
            app=app,
            topic=committed.topic,
            topic_id=cluster.topic_ids[committed.topic],
            partition=committed.partition,
        )
        run_steps(store.load())
        yield store, committed


def resolve_start_offset(
    consumer: Consumer,
    store: OffsetStore,
    committed: TopicPartition,
    run_steps: StepRunner,
    *,
    start_at_end: bool,
) -> int:
    """Return the offset to fetch an assigned partition from, and ensure it has a stored offset.

    The offset stored in MongoDB wins, unless someone has moved the group's offset in Kafka forward
    in order to skip messages.

    Args:
        consumer: The consumer that the partition was assigned to.
        store: The partition's stored offset, already loaded.
        committed: The group's offset in Kafka, with its metadata.
        run_steps: Runs MongoDB operations.
        start_at_end: Whether to start at the end of the log, instead of its beginning, if neither
            MongoDB nor Kafka has an offset.

    Raises:
        OffsetMovedError: Another consumer is using the partition; reload and try again.
        SafeRetryError: It is impossible to know which messages have been processed.
    """
    if store.next_offset is None:
        start = _initial_offset(consumer, store, committed, run_steps, start_at_end=start_at_end)
        run_steps(store.advance(start))
        return start

    if _was_reset_externally(consumer, store, committed):
        _log.warning(
            "%s: a tool or another consumer has moved the group's offset from %s to %s. Moving it "
            "forward skips messages, but moving it back has no effect: to reprocess messages, use "
            "`saferetry replay %s %s`",
            store,
            store.next_offset,
            committed.offset,
            store.app,
            store.topic,
        )
        if committed.offset > store.next_offset:
            pending = store.pending_dead_letter
            run_steps(store.advance(committed.offset, pending_dead_letter=pending))

    if store.pending_dead_letter is not None:
        return store.pending_dead_letter
    return store.next_offset


def _initial_offset(
    consumer: Consumer,
    store: OffsetStore,
    committed: TopicPartition,
    run_steps: StepRunner,
    *,
    start_at_end: bool,
) -> int:
    """Choose the start of a partition that has no stored offset."""
    has_committed_offset = _is_usable(committed, store)
    if has_committed_offset and _is_ours(committed, store):
        raise store.missing_offset_error(committed.offset)
    if not has_committed_offset and (other_cluster := run_steps(store.find_other_cluster())):
        raise SafeRetryError(
            f"{store.app} has consumed {store.topic!r} on the Kafka cluster {other_cluster}, "
            "not on this one"
        )

    earliest, end = consumer.get_watermark_offsets(committed, timeout=REQUEST_TIMEOUT)
    if has_committed_offset:
        start = committed.offset
    elif start_at_end:
        start = end
    else:
        start = earliest
    if end > earliest:
        _log.warning(
            "%s: first start, at offset %s; messages already in the partition: %s",
            store,
            start,
            end - earliest,
        )
    return start


def _tag(store: OffsetStore) -> str:
    return _TAG_PREFIX + store.topic_id


def _is_ours(committed: TopicPartition, store: OffsetStore) -> bool:
    """Return whether saferetry committed this offset for the topic's current ID."""
    return committed.metadata == _tag(store)


def _is_usable(committed: TopicPartition, store: OffsetStore) -> bool:
    """Return whether Kafka has an offset, other than one of a deleted topic of the same name."""
    is_tagged = (committed.metadata or "").startswith(_TAG_PREFIX)
    is_stale = is_tagged and not _is_ours(committed, store)
    return committed.offset >= 0 and not is_stale


def _was_reset_externally(
    consumer: Consumer, store: OffsetStore, committed: TopicPartition
) -> bool:
    """Return whether someone else has committed an offset that differs from the stored one."""
    return (
        _is_usable(committed, store)
        and committed.offset != store.next_offset
        and not _is_ours(committed, store)
        and _broker_keeps_metadata(consumer, committed)
    )


def _broker_keeps_metadata(consumer: Consumer, committed: TopicPartition) -> bool:
    """Test whether the broker stores offset metadata, by committing the same offset again."""
    probe = TopicPartition(
        committed.topic, committed.partition, committed.offset, metadata=_PROBE_METADATA
    )
    try:
        consumer.commit(offsets=[probe], asynchronous=False)
    except KafkaException as exc:
        if is_broker_unavailable(exc) and exc.args[0].code() < 0:
            raise
        # This consumer was unresponsive for so long that the partition has been reassigned.
        return False
    if consumer.committed([probe], timeout=REQUEST_TIMEOUT)[0].metadata == _PROBE_METADATA:
        return True
    _log.warning(
        "this broker does not store offset metadata: if a tool moves the group's offset forward, "
        "the change is ignored"
    )
    return False
