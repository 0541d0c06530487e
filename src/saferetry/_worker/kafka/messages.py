"""Typed accessors for consumed messages.

confluent-kafka declares a message's topic, partition and offset as optional, because it uses the
same class for delivery reports and errors. A message fetched from a partition has all three.
"""

from typing import TYPE_CHECKING, cast

from saferetry._frameworks.confluent_kafka import read_headers

if TYPE_CHECKING:
    from confluent_kafka import Message


Headers = list[tuple[str, bytes | None]]


def offset_of(message: Message) -> int:
    """Return the offset of a consumed message."""
    return cast("int", message.offset())


def origin_of(message: Message) -> str:
    """Return the position of a consumed message as "topic/partition/offset"."""
    return f"{message.topic()}/{message.partition()}/{message.offset()}"


def headers_of(message: Message) -> Headers:
    """Return a copy of a message's headers, which is empty if the client cannot read them."""
    headers = read_headers(message)
    if not headers:
        return []
    return cast("Headers", list(headers.items() if isinstance(headers, dict) else headers))


def size_of(message: Message) -> int:
    """Return the number of bytes in a consumed message's value, key and headers."""
    size = len(message) + len(message.key() or b"")
    for name, value in headers_of(message):
        size += len(name) + len(value or b"")
    return size
