"""Kafka messages for tests."""

from __future__ import annotations  # public signatures name classes that are not imported

import itertools
import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from saferetry._base import clock
from saferetry._base.public import exported_from
from saferetry._base.validation import extra
from saferetry._values.adapter import MismatchError
from saferetry._values.json_writer import to_json
from saferetry._values.protobuf import is_protobuf

if TYPE_CHECKING:
    from confluent_kafka import Message

_HeaderValue = str | bytes | None

_offsets = itertools.count()


@exported_from("saferetry.testing")
@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A message that failed in `feed`.

    Attributes:
        topic: the dead-letter topic.
        message: the message as it was consumed, not decoded.
        exception: what the handler or the decoder raised.
    """

    topic: str
    message: Message
    exception: Exception


def make_message(
    value: object = None,
    *,
    key: str | bytes | None = None,
    headers: Mapping[str, _HeaderValue] | Iterable[tuple[str, _HeaderValue]] | None = None,
    topic: str = "test",
    partition: int = 0,
    offset: int | None = None,
    timestamp: int | None = None,
) -> Message:
    """Return a `confluent_kafka.Message` as a consumer would receive it. Needs the `kafka` extra.

    Args:
        value: bytes, text, a Protobuf message, or None for a tombstone. Anything else is encoded
            as JSON, which for models, dataclasses and the like needs Pydantic.
        key: the message's key.
        headers: a dict, or pairs of name and value.
        topic: the topic's name.
        partition: the partition's number.
        offset: by default a new one for each message, so that none counts as a redelivery.
        timestamp: milliseconds since the epoch; by default the present.

    Example:
        deliver_twice(ship, make_message({"sku": "book"}, key="order-7"))
    """
    with extra("kafka"):
        import confluent_kafka  # noqa: PLC0415 - optional dependency

    pairs = headers.items() if isinstance(headers, Mapping) else headers or ()
    if timestamp is None:
        timestamp = int(clock.since_epoch() * 1000)
    return confluent_kafka.Message(
        topic=topic,
        partition=partition,
        offset=next(_offsets) if offset is None else offset,
        key=_encode(key),
        value=_encode(value),
        headers=[(name, _encode(content)) for name, content in pairs] or None,
        timestamp=(confluent_kafka.TIMESTAMP_CREATE_TIME, timestamp),
    )


def _encode(value: Any) -> bytes | None:
    if value is None or isinstance(value, bytes):
        return value
    if is_protobuf(value):
        return bytes(value.SerializeToString())
    text = value if isinstance(value, str) else json.dumps(value, default=_as_json_data)
    return text.encode()


def _as_json_data(value: object) -> Any:
    with extra("pydantic"):
        from pydantic import PydanticUserError, TypeAdapter  # noqa: PLC0415 - optional dependency

    try:
        adapter = TypeAdapter(type(value))
        return adapter.dump_python(value, mode="json", by_alias=True, round_trip=True)
    except PydanticUserError, ValueError:  # as for an ObjectId
        with suppress(MismatchError):
            return json.loads(to_json(value))
        raise
