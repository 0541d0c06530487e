"""Where each partition begins after an assignment: the progress kept in MongoDB against the offset that Kafka has."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from confluent_kafka import Consumer, KafkaException, TopicCollection, TopicPartition
from confluent_kafka.admin import AdminClient

from saferetry._kafka.offsets import Progress
from saferetry._steps import Steps
from saferetry.errors import ConfigurationError, SafeRetryError

ANSWER = 10.0  # seconds for an answer of the broker's
NO_WARNINGS = {
    "log_level": 3
}  # of librdkafka's, which names each setting that is for consumers alone
_MARK, _TRY = "saferetry ", "?"  # metadata of offsets
_log = logging.getLogger("saferetry")
Play = Callable[[Steps[Any]], Any]


def look_up(
    consumer: Consumer,
    places: list[TopicPartition],
    kafka: Mapping[str, Any],
    app: str,
    collection: Any,
    play: Play,
) -> Iterator[tuple[Progress, TopicPartition]]:
    """Return what MongoDB knows of partitions, and the offsets that Kafka has for the app."""
    cluster, ids = describe(
        kafka, list({place.topic for place in places})
    )  # a topic may have been made anew
    for place in consumer.committed(places, timeout=ANSWER):
        progress = Progress(
            collection, cluster, app, place.topic, ids[place.topic], place.partition
        )
        play(progress.read())
        yield progress, place


def start_of(
    consumer: Consumer, progress: Progress, place: TopicPartition, play: Play, *, from_end: bool
) -> int:
    """Return the offset at which a partition begins after an assignment; from then on it has a progress.

    Where MongoDB knows the partition, that counts. But somebody may have set Kafka's offset on purpose, to pass over messages.
    `from_end`: whether it begins at the log's end, and not at its beginning, where neither knows it.

    Raises:
        MovedError: somebody else has it, too: look again.
        SafeRetryError: nobody can know which of its messages are done; the message says what to do.
    """
    is_ours = place.metadata == mark(progress)
    is_of_older_topic = (place.metadata or "").startswith(
        _MARK
    ) and not is_ours  # of this name, and deleted since
    committed: int | None = None if place.offset < 0 or is_of_older_topic else place.offset
    if progress.next is None:
        if committed is not None and is_ours:
            raise progress.lost(committed)
        if committed is None and (other := play(progress.other_cluster())):
            raise SafeRetryError(
                f"{progress.app} has read {progress.topic!r} on the Kafka cluster {other}, not on this one"
            )
        oldest, end = consumer.get_watermark_offsets(place, timeout=ANSWER)
        start = committed if committed is not None else end if from_end else oldest
        if end > oldest:
            _log.warning(
                "%s: first start, at %s; messages that are there already: %s",
                progress,
                start,
                end - oldest,
            )
        play(progress.move(start))
        return start
    if committed not in (None, progress.next) and not is_ours and _keeps_metadata(consumer, place):
        _log.warning(
            "%s: a tool or another consumer has set the group's offset from %s to %s. Messages between are passed over, but "
            "none is done again: that takes `saferetry replay %s %s`",
            progress, progress.next, committed, progress.app, progress.topic,
        )  # fmt: skip
        if committed > progress.next:
            play(progress.move(committed, dead=progress.dead))
    return progress.next if progress.dead is None else progress.dead


def _keeps_metadata(consumer: Consumer, place: TopicPartition) -> bool:
    """Tell whether the broker keeps what is said with an offset, by saying the same one again."""
    again = TopicPartition(place.topic, place.partition, place.offset, metadata=_TRY)
    try:
        consumer.commit(offsets=[again], asynchronous=False)
    except KafkaException as exc:
        if is_silent(exc):
            raise
        return False  # this consumer was away for so long that others have the partition
    if consumer.committed([again], timeout=ANSWER)[0].metadata == _TRY:
        return True
    _log.warning(
        "this broker keeps no metadata of offsets: a group moved forward by a tool stays unnoticed"
    )
    return False


def is_silent(exc: BaseException | None) -> bool:
    """Tell whether Kafka did not answer, or not yet."""
    if isinstance(exc, SafeRetryError):
        exc = exc.__cause__
    return isinstance(exc, KafkaException) and (
        exc.args[0].retriable() or exc.args[0].name().startswith("_")
    )


def mark(progress: Progress) -> str:
    """Return the metadata with which offsets are committed: so we know later who has said it."""
    return _MARK + progress.topic_id


def describe(kafka: Mapping[str, Any], topics: list[str]) -> tuple[str, dict[str, str]]:
    """Return the cluster's id and the topics' ids.

    Raises:
        ConfigurationError: a setting is wrong, or a topic cannot be read.
        SafeRetryError: Kafka does not answer.
    """
    try:
        admin, ids = AdminClient({**kafka, "log_level": 0}), {}  # its errors are told by ours
    except KafkaException as exc:
        raise ConfigurationError(f"Kafka's settings: {exc.args[0].str()}") from exc
    for name, answer in admin.describe_topics(
        TopicCollection(topics), request_timeout=ANSWER
    ).items():
        try:
            ids[name] = str(answer.result().topic_id or "")
        except KafkaException as exc:
            error, where = exc.args[0], kafka.get("bootstrap.servers")
            why = f"{where} ({error.name()}, {error.str()})"
            if is_silent(exc):
                raise SafeRetryError(f"Kafka does not answer at {why}") from exc
            raise ConfigurationError(
                f"no topic {name!r} can be read at {why}: create it, or let this user read it"
            ) from exc
    return str(admin.list_topics(timeout=ANSWER).cluster_id or ""), ids
