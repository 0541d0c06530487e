"""Kafka messages as release 0.1 identified them. The digest is a stored format."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from saferetry._base.kafka_headers import read_headers
from saferetry._compat.errors import UsageError, require
from saferetry._compat.keys import RecordKey

Partition = tuple[str, int]


@dataclass(frozen=True, slots=True)
class Message:
    """A message of confluent-kafka, kafka-python or aiokafka, which is `raw`."""

    raw: Any
    topic: str
    partition: int
    offset: int
    key: Any
    value: Any
    raw_timestamp: int
    timestamp: int | None

    @classmethod
    def of(cls, message: object) -> Message:
        """Read a library's message, or FastStream's wrapper of one."""
        raw: Any = getattr(message, "raw_message", message)
        require(type(raw) not in (list, tuple), "this is a batch of messages: pass them one by one")
        try:
            topic = _field(raw, "topic")
            offset = _field(raw, "offset")
            timestamp = _field(raw, "timestamp")
            is_error = callable(raw.topic) and raw.error() is not None
        except AttributeError:
            raise UsageError(
                f"{type(message).__name__} is not a message of confluent-kafka, kafka-python or "
                "aiokafka"
            ) from None
        require(
            not is_error and None not in (topic, offset) and offset >= 0,
            "this message is an error or has no topic and offset: it is no record",
        )
        if isinstance(timestamp, tuple):
            is_known, timestamp = timestamp
        else:
            timestamp = -1 if timestamp is None else timestamp
            is_known = timestamp >= 0
        return cls(
            raw=raw,
            topic=topic,
            partition=_field(raw, "partition"),
            offset=offset,
            key=_field(raw, "key"),
            value=_field(raw, "value"),
            raw_timestamp=timestamp,
            timestamp=timestamp if is_known else None,
        )

    @property
    def source(self) -> Partition:
        """Its topic and partition."""
        return self.topic, self.partition

    @property
    def headers(self) -> list[tuple[str, Any]]:
        """Its headers as pairs."""
        headers = getattr(self.raw, "headers", None)
        if callable(headers):
            headers = read_headers(self.raw)
        return list(headers.items() if isinstance(headers, dict) else headers or ())

    def check_serialized(self) -> None:
        """Refuse a message whose key or value a deserializer has replaced."""
        for part in (self.key, self.value):
            require(
                isinstance(part, bytes | bytearray | memoryview | str | None),
                f"a deserializer has turned the message's key or value into a "
                f"{type(part).__name__}: give the handler the message as it came",
            )


def _field(raw: object, name: str) -> Any:
    member = getattr(raw, name)
    return member() if callable(member) else member


def kafka_key(group: str, epoch: str = "") -> Callable[[object], RecordKey]:
    """Return a `key=` for `handler`: a message's position, with a digest of its content."""
    require(isinstance(group, str) and group, "kafka_key needs the name of the consumer group")

    def key_of(argument: object) -> RecordKey:
        message = Message.of(argument)
        message.check_serialized()
        digest = hashlib.sha256(str(message.raw_timestamp).encode())
        for part in (message.key, message.value):
            data = part.encode() if isinstance(part, str) else part
            digest.update(b"-" if data is None else b"%d:%b" % (len(data), data))
        return RecordKey(
            *message.source, message.offset, group, epoch, message.timestamp, digest.digest()
        )

    return key_of
