"""Recognises the Kafka messages of confluent-kafka, aiokafka, kafka-python and FastStream."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

from saferetry._driver.topology import namespace_of
from saferetry._values.serialization import SCALAR_TYPES

_PLAIN_TYPES = SCALAR_TYPES | {dict, list, tuple}
MESSAGE_FIELDS = ("topic", "partition", "offset", "key", "value", "timestamp")
# The prefixes of headers that name one sending of a message: those of the W3C's trace context,
# of Zipkin, Jaeger, Datadog, Sentry and X-Ray, of FastStream, and of the outbox.
_SENDING_HEADERS = (
    *("traceparent", "tracestate", "baggage", "x-b3-", "uber-trace-id", "x-datadog-"),
    *("sentry-trace", "x-amzn-trace-id", "correlation_id", "saferetry-id"),
)


@dataclass(frozen=True, slots=True)
class MessageIdentity:
    """A Kafka message, independent of the client library.

    Attributes:
        position: "topic/partition/offset", which serves as the idempotency key.
        content: the fields in version 1 of the fingerprint.
        envelope: the topic and the headers, which version 2 adds.
    """

    position: str
    content: dict[str, object]
    envelope: dict[str, Any]

    def as_resent(self) -> object:
        """Return a message with only the parts that are equal when a producer sends it again."""
        headers = [pair for pair in self.envelope["headers"] if not _names_sending(pair)]
        parts = {**dict.fromkeys(MESSAGE_FIELDS), **self.content, "timestamp": None}
        return SimpleNamespace(**{**parts, "topic": self.envelope["topic"], "headers": headers})


def _names_sending(header: object) -> bool:
    name = header[0] if isinstance(header, list | tuple) and header else None
    return isinstance(name, str) and name.lower().startswith(_SENDING_HEADERS)


def holds_messages(value: object) -> bool:
    """Return whether a value is a Kafka message, or a list or tuple of them."""
    value = getattr(value, "raw_message", value)  # FastStream also wraps batches
    if isinstance(value, list | tuple) and value and message_of(value[0]):
        return True
    return message_of(value) is not None


def messages_in(value: object) -> list[MessageIdentity]:
    """Return the messages of a value that `holds_messages`."""
    value = getattr(value, "raw_message", value)
    items = value if isinstance(value, list | tuple) and not message_of(value) else [value]
    return list(filter(None, map(message_of, items)))


def is_consumer(value: object) -> bool:
    """Return whether a value is the consumer of one of these libraries."""
    return hasattr(type(value), "subscribe") and hasattr(type(value), "assignment")


def message_of(value: object) -> MessageIdentity | None:
    """Return the Kafka message that a value represents, or None."""
    if type(value) in _PLAIN_TYPES:
        return None
    if namespace_of(value) is not None:
        return None  # a database or collection object has every attribute
    value = getattr(value, "raw_message", value)  # FastStream wraps the library's message
    if not all(hasattr(value, name) for name in MESSAGE_FIELDS):
        return None
    fields = {}
    for name in MESSAGE_FIELDS:
        member = getattr(value, name)
        fields[name] = member() if callable(member) else member  # confluent-kafka has methods
    if isinstance(fields["timestamp"], tuple):  # confluent-kafka adds the timestamp's type
        fields["timestamp"] = fields["timestamp"][-1]
    return MessageIdentity(
        position=f"{fields['topic']}/{fields['partition']}/{fields['offset']}",
        content={name: fields[name] for name in ("key", "value", "timestamp")},
        envelope={"topic": str(fields["topic"]), "headers": _headers_of(value)},
    )


def _headers_of(message: object) -> list[object]:
    """Return the headers as pairs. Without any, the libraries give None, a list or a tuple."""
    headers = getattr(message, "headers", None)
    if callable(headers):
        try:
            headers = headers()
        except (UnicodeDecodeError, SystemError):  # confluent-kafka, if a name is not UTF-8
            return []
    if isinstance(headers, dict):
        return list(headers.items())
    return list(headers) if isinstance(headers, list | tuple) else []


class MessageSnapshot:
    """The parts of a message that a handler can replace, as with confluent-kafka's `set_value`.

    Args:
        message: the client library's own object.
        headers: a copy of its headers.
    """

    __slots__ = ("_headers", "_key", "_message", "_topic", "_value")

    def __init__(self, message: Any, headers: Sequence[object]) -> None:
        self._message = message
        self._headers = headers
        self._value = message.value() if callable(message.value) else message.value
        self._key = message.key() if callable(message.key) else message.key
        self._topic = message.topic() if callable(message.topic) else message.topic

    def has_changed(self) -> bool:
        """Return whether the message has another value or key now."""
        now = MessageSnapshot(self._message, ())
        return (now._value, now._key) != (self._value, self._key)

    def restore(self) -> None:
        """Give the message its original parts."""
        message = self._message
        if hasattr(message, "set_value"):
            message.set_value(self._value)
        elif not callable(message.value) and message.value is not self._value:
            message.value = self._value
        if hasattr(message, "set_topic"):  # only confluent-kafka's
            message.set_key(self._key)
            message.set_topic(self._topic)
            message.set_headers(list(self._headers) or None)  # `headers()` returns this very list
