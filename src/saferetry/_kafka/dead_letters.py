"""Messages that have failed go to another topic, as they are, with headers that say where they come from."""

from __future__ import annotations

from typing import Any

from confluent_kafka import KafkaError, KafkaException, Producer

from saferetry.errors import SafeRetryError


def send(producer: Producer, app: str, topic: str, message: Any, exc: Exception | None) -> None:
    """Send a message and return when the broker has it, however long that takes. Thread-safe.

    Raises:
        SafeRetryError: the broker will never take it.
    """
    origin = f"{message.topic()}/{message.partition()}/{message.offset()}"
    headers = {
        "saferetry-origin": origin,
        "saferetry-app": app,
        "saferetry-error": type(exc).__name__
        if exc is not None
        else "unknown",  # no text: it may hold values
    }
    sent = [
        *(message.headers() or []),
        *((name, value.encode()) for name, value in headers.items()),
    ]
    answers: list[KafkaError | None] = []
    note = lambda error, _: answers.append(error)  # noqa: E731
    try:
        producer.produce(topic, message.value(), message.key(), headers=sent, on_delivery=note)
        while not answers:
            producer.poll(1.0)
    except KafkaException as refused:  # larger than message.max.bytes
        answers.append(refused.args[0])
    if error := answers[0]:
        raise SafeRetryError(
            f"{origin} has failed, and {topic!r} does not take it ({error.name()}): stopped. It is sent again at the next "
            "start. If it is too large, raise message.max.bytes in the settings given to run"
        )
