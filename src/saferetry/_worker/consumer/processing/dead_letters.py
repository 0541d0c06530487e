"""The format of dead letters, and publishing them."""

import re
from dataclasses import dataclass
from typing import Protocol

from confluent_kafka import TIMESTAMP_CREATE_TIME, KafkaError, KafkaException, Message

from saferetry._base import backoff, clock
from saferetry._error_details import reason_of
from saferetry._worker.kafka import clients
from saferetry._worker.kafka.closing import SharedClient
from saferetry._worker.kafka.cluster import REQUEST_TIMEOUT
from saferetry._worker.kafka.config import KafkaConfig
from saferetry._worker.kafka.errors import LastError, is_transient_kafka_error
from saferetry._worker.kafka.messages import Headers, headers_of, origin_of
from saferetry._worker.kafka.origins import parse_origin
from saferetry.errors import SafeRetryError

_ORIGIN = "saferetry-origin"
_APP = "saferetry-app"
_ERROR = "saferetry-error"
_REASON = "saferetry-reason"
_TIMESTAMP = "saferetry-timestamp"

# Seconds. Some releases of confluent-kafka, such as 2.14, keep waiting after a delivery report.
_POLL_TIMEOUT = 0.01
_ANY_PARTITION = -1  # the producer chooses, by the key
# Retention counts from a letter's timestamp, so one with an old timestamp could be deleted at once.
_MAX_TIMESTAMP_AGE = 3600.0  # seconds
_CURRENT_TIME = 0  # as the timestamp to produce with
_INVALID_RECORD_CODES = (KafkaError.INVALID_RECORD, KafkaError.INVALID_MSG)  # the latter before 2.4


@dataclass(frozen=True, slots=True)
class StoredDeadLetter:
    """A failed message, read back from a dead-letter topic.

    Attributes:
        app: The app whose handler failed.
        error: The exception's type, or "unknown".
        message: The message with its original topic, partition, offset, headers and timestamp.
        reason: What was recorded about the exception beyond its type, if anything.
    """

    app: str
    error: str
    message: Message
    reason: str | None


def letter_headers(app: str, message: Message, exc: Exception | None) -> Headers:
    """Return a failed message's own headers, followed by those that name its origin."""
    error_type = "unknown" if exc is None else type(exc).__name__
    reason = reason_of(exc)
    return [
        *headers_of(message),
        (_ORIGIN, origin_of(message).encode()),
        (_APP, app.encode()),
        (_ERROR, error_type.encode()),
        (_TIMESTAMP, str(message.timestamp()[1]).encode()),
        *([] if reason is None else [(_REASON, reason.encode())]),
    ]


def parse_letter(letter: Message) -> StoredDeadLetter | None:
    """Restore the failed message from a letter; return None if saferetry has not written it."""
    headers = headers_of(letter)
    # The last origin counts, because the failed message may itself have been a dead letter.
    start = max((index for index, (name, _) in enumerate(headers) if name == _ORIGIN), default=0)
    added = {name: (value or b"").decode(errors="replace") for name, value in headers[start:]}
    origin = parse_origin(added.get(_ORIGIN, ""))
    if origin is None or _APP not in added:
        return None
    timestamp = letter.timestamp()  # the best that a letter of 0.2 has
    if re.fullmatch(r"-?\d{1,19}", added.get(_TIMESTAMP, "")):
        timestamp = (TIMESTAMP_CREATE_TIME, int(added[_TIMESTAMP]))
    message = Message(
        topic=origin.topic,
        partition=origin.partition,
        offset=origin.offset,
        key=letter.key(),
        value=letter.value(),
        headers=[*headers[:start]] if start else None,
        timestamp=timestamp,
    )
    return StoredDeadLetter(added[_APP], added.get(_ERROR, "unknown"), message, added.get(_REASON))


def _remedy_for(rejection: KafkaError, message: Message) -> str:
    if message.key() is None and rejection.code() in _INVALID_RECORD_CODES:
        return (
            "It has no key, which a compacted topic requires: turn compaction off with "
            "cleanup.policy=delete, because it also deletes letters that share a key"
        )
    return (
        "If it is too large, raise that topic's max.message.bytes, and message.max.bytes "
        "if you pass it to app.run. If the broker lacks gzip, set compression.type=none"
    )


class DeadLetterSink(Protocol):
    """Where a partition sends its failed messages."""

    def send(self, topic: str, message: Message, exc: Exception | None) -> str | None:
        """Store a failed message durably, and return the letter's own origin if it has one.

        `exc` is None if it is unknown, as after a restart.
        """


class DeadLetterProducer:
    """Publishes failed messages unchanged, adding headers that name their origin. Thread-safe."""

    def __init__(self, config: KafkaConfig) -> None:
        self._app = config.app
        self.last_error = LastError()
        settings = clients.with_callback(config.settings, "error_cb", self.last_error)
        self._producer = clients.dead_letter_producer(KafkaConfig(config.app, settings))
        self._partition_counts: dict[str, int] = {}
        self._users = SharedClient(self._producer.close)

    def close(self) -> None:
        """Disconnect, as soon as no letter is being sent."""
        self._users.close()

    def send(self, topic: str, message: Message, exc: Exception | None) -> str:
        """Publish a message and wait for the broker's acknowledgement, however long that takes.

        Returns:
            The letter's own "topic/partition/offset".

        Raises:
            SafeRetryError: The message was rejected permanently.
        """
        headers = letter_headers(self._app, message, exc)
        with self._users.using():
            report = self._publish(topic, message, headers)
            if isinstance(report, KafkaError) and report.code() == KafkaError._UNKNOWN_PARTITION:
                self._partition_counts.pop(topic, None)  # the topic has been recreated
                report = self._publish(topic, message, headers)
        if isinstance(report, KafkaError):
            raise SafeRetryError(
                f"{origin_of(message)} failed, and the dead-letter topic {topic!r} rejected it "
                f"({report.name()}). The consumer will resend it at its next start. "
                + _remedy_for(report, message)
            )
        self.last_error.remark = ""
        return report

    def _publish(self, topic: str, message: Message, headers: Headers) -> KafkaError | str:
        """Produce a letter with its message's timestamp if that is safe, or else with the time."""
        _, timestamp = message.timestamp()
        if abs(clock.since_epoch() - timestamp / 1000) < _MAX_TIMESTAMP_AGE:
            report = self._produce(topic, message, headers, timestamp)
            if isinstance(report, str) or report.code() != KafkaError.INVALID_TIMESTAMP:
                return report
        return self._produce(topic, message, headers, _CURRENT_TIME)

    def _produce(
        self, topic: str, message: Message, headers: Headers, timestamp: int
    ) -> KafkaError | str:
        """Produce a letter, wait for its delivery report, and return the error or its origin."""
        reports: list[KafkaError | str] = []

        def on_delivery(error: KafkaError | None, letter: Message) -> None:
            reports.append(origin_of(letter) if error is None else error)

        try:
            self._producer.produce(
                topic,
                message.value(),
                message.key(),
                partition=self._partition_for(topic, message),
                headers=[*headers],
                timestamp=timestamp,
                on_delivery=on_delivery,
            )
            while not reports:
                self._producer.poll(_POLL_TIMEOUT)
        except KafkaException as exc:
            # The client itself rejects a message that exceeds message.max.bytes.
            reports.append(exc.args[0])
        return reports[0]

    def _partition_for(self, topic: str, message: Message) -> int:
        """Keep a partition's letters without keys in order, which the producer would scatter."""
        if message.key():
            return _ANY_PARTITION
        count = self._partition_counts.get(topic) or self._count_partitions(topic)
        self._partition_counts[topic] = count
        # If the topic is missing or forbidden, the delivery report says so.
        return (message.partition() or 0) % count if count else _ANY_PARTITION

    def _count_partitions(self, topic: str) -> int:
        """Ask a broker, and wait out an outage as the letter itself would."""
        while True:
            self._producer.poll(0)  # for callbacks such as an OAuth token refresh
            try:
                metadata = self._producer.list_topics(topic, timeout=REQUEST_TIMEOUT)
            except KafkaException as exc:
                if not is_transient_kafka_error(exc.args[0]):
                    raise
                clock.sleep(backoff.OFFSET_LOOKUP.after())
            else:
                return len(metadata.topics[topic].partitions)
