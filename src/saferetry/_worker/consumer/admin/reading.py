"""Reading Kafka's logs and offsets, without joining a consumer group or committing."""

from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing
from functools import partial

from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    KafkaError,
    KafkaException,
    Message,
    TopicPartition,
)

from saferetry._base import backoff, clock
from saferetry._worker.consumer.offsets.store import OffsetStore
from saferetry._worker.kafka import clients
from saferetry._worker.kafka.cluster import REQUEST_TIMEOUT, topic_partition_of
from saferetry._worker.kafka.config import KafkaConfig
from saferetry._worker.kafka.damage import advise_seek, damage_error
from saferetry._worker.kafka.errors import (
    is_bad_checksum,
    is_broker_unavailable,
    is_transient_kafka_error,
)
from saferetry._worker.runtime.retrying import retry
from saferetry.errors import SafeRetryError

_POLL_TIMEOUT = 0.5  # seconds
_STALL_TIMEOUT = 60.0  # seconds


def ask_patiently[T](request: Callable[[], T]) -> T:
    """Repeat a request while the group's coordinator or the partition's leader is moving."""
    return retry(request, backoff.OFFSET_LOOKUP, is_broker_unavailable, timeout=REQUEST_TIMEOUT)


def read_topic(config: KafkaConfig, topic: str) -> Iterator[Message]:
    """Yield a dead-letter topic's messages, until the end of each partition has been reached.

    Raises:
        DamagedBatchError: A batch has a wrong checksum.
        SafeRetryError: The topic, or a part of it, cannot be read.
    """
    try:
        with closing(clients.dead_letter_reader(config)) as consumer:
            metadata = consumer.list_topics(topic, timeout=REQUEST_TIMEOUT).topics[topic]
            if metadata.error is not None:
                raise KafkaException(metadata.error)
            unfinished = set(metadata.partitions)
            consumer.assign(
                [TopicPartition(topic, number, OFFSET_BEGINNING) for number in unfinished]
            )
            while unfinished:
                message = _next_message_or_end(consumer)
                if _is_damage(message):
                    raise damage_error(config, message, _advise_copy)
                if message.error() is not None:
                    unfinished.discard(topic_partition_of(message).partition)
                elif message.partition() in unfinished:
                    yield message
    except KafkaException as exc:
        raise SafeRetryError(f"cannot read the topic {topic!r}: {exc.args[0].str()}") from exc


def read_partition(config: KafkaConfig, store: OffsetStore, start: int) -> Generator[Message]:
    """Yield the messages of the store's partition, from an offset to its end.

    Raises:
        DamagedBatchError: A batch has a wrong checksum.
        SafeRetryError: The partition cannot be read, or does not have that offset.
    """
    try:
        with closing(clients.partition_reader(config)) as consumer:
            consumer.assign([TopicPartition(store.topic, store.partition, start)])
            while (message := _next_message_or_end(consumer)).error() is None:
                yield message
    except KafkaException as exc:
        raise SafeRetryError(
            f"cannot read {store} from offset {start}: {exc.args[0].str()}"
        ) from exc
    if _is_damage(message):
        raise damage_error(config, message, partial(advise_seek, store.seek_command))


def read_first_messages(
    config: KafkaConfig, starts: Sequence[TopicPartition]
) -> dict[TopicPartition, Message]:
    """Return the first message from each of these offsets on, for the logs that have one.

    A log is left out if that message is in a damaged batch.

    Raises:
        KafkaException: A partition cannot be read, or does not have its offset.
    """
    messages: dict[TopicPartition, Message] = {}
    if not starts:
        return messages
    with closing(clients.partition_reader(config)) as consumer:
        consumer.assign(list(starts))
        unanswered = set(starts)
        while unanswered:
            message = _next_message_or_end(consumer)
            if (partition := topic_partition_of(message)) in unanswered:
                unanswered.remove(partition)
                consumer.pause([partition])
                if message.error() is None:
                    messages[partition] = message
    return messages


def _advise_copy(_offsets: range) -> str:
    return (
        "copy all other messages of that topic, with their keys and headers, to a new topic, and "
        "repeat the command with `--dead-letter-topic NEW_TOPIC`"
    )


def _is_damage(message: Message) -> bool:
    error = message.error()
    return error is not None and is_bad_checksum(error)


def _next_message_or_end(consumer: Consumer) -> Message:
    """Return a message, or the event after which a partition must not be read on."""
    deadline = clock.monotonic() + _STALL_TIMEOUT
    while clock.monotonic() < deadline:
        message = consumer.poll(_POLL_TIMEOUT)
        if message is None:
            continue
        error = message.error()
        if error is None or error.code() == KafkaError._PARTITION_EOF or is_bad_checksum(error):
            return message
        if not is_transient_kafka_error(error):
            raise KafkaException(error)
    raise KafkaException(KafkaError(KafkaError._TIMED_OUT, "a partition's leader does not answer"))
