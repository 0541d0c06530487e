"""Names the offsets of a batch whose checksum is wrong, for the operator who must give it up.

librdkafka reports only the batch's first offset. But a broker sends the whole batch for any offset
in it, so the next batch begins at the first offset that does not bring the same report.
"""

from bisect import bisect_left
from collections.abc import Callable
from contextlib import closing

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, TopicPartition

from saferetry._worker.kafka import clients
from saferetry._worker.kafka.cluster import REQUEST_TIMEOUT, topic_partition_of
from saferetry._worker.kafka.config import KafkaConfig
from saferetry._worker.kafka.errors import TokenUnavailableError, is_bad_checksum
from saferetry._worker.kafka.messages import offset_of
from saferetry.errors import SafeRetryError


class DamagedBatchError(SafeRetryError):
    """A batch in Kafka's log does not match its checksum."""


def damage_error(
    config: KafkaConfig, report: Message, way_past: Callable[[range], str]
) -> DamagedBatchError:
    """Return the error for librdkafka's report of a wrong checksum. This fetches a few dozen times.

    Args:
        config: The Kafka settings.
        report: The event with that error.
        way_past: Returns the advice for going on without the batch, given its offsets.
    """
    partition = f"{report.topic()}/{report.partition()}"
    remedy = "Let a healthy replica lead the partition"
    offsets = _find_offsets(config, report)
    if not offsets:
        return DamagedBatchError(
            f"the batch at offset {offset_of(report)} of {partition} has had a wrong checksum, and "
            f"Kafka has not shown where it ends. {remedy}, or try again"
        )
    return DamagedBatchError(
        f"the batch at offsets {offsets[0]} to {offsets[-1]} of {partition} is damaged: its "
        f"checksum is wrong. {remedy}. If there is none, {way_past(offsets)}"
    )


def advise_seek(seek_command: Callable[[str], str], offsets: range) -> str:
    """Say how an app gets past a batch of its topic, given the command that sets its offset."""
    return (
        f"let the app get to offset {offsets.start}, and drop the batch's messages, without dead "
        f"letters, with {seek_command(str(offsets.stop))}"
    )


def _find_offsets(config: KafkaConfig, report: Message) -> range | None:
    """Return the offsets that bring this report, or None if Kafka does not say."""
    first = offset_of(report)
    try:
        with closing(clients.batch_finder(config)) as consumer:
            partition = topic_partition_of(report)
            _, end = consumer.get_watermark_offsets(partition, timeout=REQUEST_TIMEOUT)
            candidates = range(first, end)
            count = bisect_left(candidates, True, key=lambda each: _is_past(consumer, report, each))
    except KafkaException, TokenUnavailableError:
        return None
    return candidates[:count]


def _is_past(consumer: Consumer, report: Message, offset: int) -> bool:
    """Return whether a fetch from this offset begins after the reported batch."""
    partition = topic_partition_of(report)
    consumer.assign([TopicPartition(partition.topic, partition.partition, offset)])
    message = consumer.poll(REQUEST_TIMEOUT)
    consumer.unassign()
    if message is None:
        raise KafkaException(KafkaError(KafkaError._TIMED_OUT))
    error = message.error()
    if error is None or error.code() == KafkaError._PARTITION_EOF:
        return True
    if is_bad_checksum(error):
        return message.offset() != report.offset()
    raise KafkaException(error)
