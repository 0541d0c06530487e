"""Publishing failed messages to a dead-letter topic."""

from __future__ import annotations

from typing import cast

from confluent_kafka import KafkaError, KafkaException, Message, Producer

from saferetry._kafka.config import KafkaConfig
from saferetry.errors import SafeRetryError

_POLL_TIMEOUT = 1.0  # seconds

_Headers = list[tuple[str, str | bytes | None]]


class DeadLetterProducer:
    """Publishes failed messages unchanged, adding headers that name their origin. Thread-safe."""

    def __init__(self, config: KafkaConfig) -> None:
        self._app = config.app
        self._producer = Producer(config.for_producer())

    def send(self, topic: str, message: Message, exc: Exception | None) -> None:
        """Publish a message and wait for the broker's acknowledgement, however long that takes.

        Args:
            topic: The dead-letter topic.
            message: The message that failed.
            exc: Why it failed; None if that is no longer known, as after a restart.

        Raises:
            SafeRetryError: The message was rejected permanently.
        """
        origin = f"{message.topic()}/{message.partition()}/{message.offset()}"
        # Only the type is published, because the exception's text may contain user data.
        error_type = "unknown" if exc is None else type(exc).__name__
        headers: _Headers = [
            *cast("_Headers", message.headers() or []),
            ("saferetry-origin", origin.encode()),
            ("saferetry-app", self._app.encode()),
            ("saferetry-error", error_type.encode()),
        ]
        if error := self._produce(topic, message, headers):
            raise SafeRetryError(
                f"{origin} failed, and the dead-letter topic {topic!r} rejected it "
                f"({error.name()}). The consumer has stopped and will resend it at the next start. "
                "If it is too large, raise message.max.bytes in the settings passed to app.run"
            )

    def _produce(self, topic: str, message: Message, headers: _Headers) -> KafkaError | None:
        """Produce a message, wait for its delivery report, and return the error if there is one."""
        reports: list[KafkaError | None] = []

        def on_delivery(error: KafkaError | None, _message: Message) -> None:
            reports.append(error)

        try:
            self._producer.produce(
                topic, message.value(), message.key(), headers=headers, on_delivery=on_delivery
            )
            while not reports:
                self._producer.poll(_POLL_TIMEOUT)
        except KafkaException as exc:
            # The client itself rejects a message that exceeds message.max.bytes.
            reports.append(exc.args[0])
        return reports[0]
