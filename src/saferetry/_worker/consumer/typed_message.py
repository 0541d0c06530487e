"""The message that a handler receives if its topic's payloads are decoded."""

from __future__ import annotations  # public signatures name classes that are not imported

from typing import TYPE_CHECKING, Any, Generic, TypeVar, cast

from saferetry._base.public import exported_from
from saferetry._values.copying import DeepCopier
from saferetry._worker.kafka.messages import headers_of

if TYPE_CHECKING:
    import confluent_kafka

T_co = TypeVar("T_co", covariant=True)


@exported_from("saferetry")
class Message(Generic[T_co]):  # noqa: UP046 - its variance is declared, because users rely on it
    """A Kafka message with a decoded value. Its methods are named like confluent-kafka's.

    Args:
        raw_message: the message as it was consumed.
        value: its decoded value.

    Attributes:
        raw_message: the confluent-kafka message, whose `value()` has the original bytes. It
            provides the key and fingerprint if this message is passed to an `@app.once` function.

    Example:
        @app.topic("orders")
        def on_order(message: Message[Order]) -> None: ...
    """

    __slots__ = ("_value", "raw_message")

    def __init__(self, raw_message: confluent_kafka.Message, value: T_co | None) -> None:
        self.raw_message = raw_message
        self._value = value

    def __repr__(self) -> str:
        return f"<Message {self.topic()}/{self.partition()}/{self.offset()}>"

    def __deepcopy__(self, memo: dict[int, Any]) -> Message[T_co]:
        return Message(self.raw_message, DeepCopier(memo).copy(self._value))

    def value(self) -> T_co | None:
        """Return the decoded value, or None for a tombstone."""
        return self._value

    def key(self) -> bytes | None:
        """Return the key, which is not decoded."""
        return self.raw_message.key()

    def topic(self) -> str:
        """Return the topic's name."""
        return cast("str", self.raw_message.topic())

    def partition(self) -> int:
        """Return the partition's number."""
        return cast("int", self.raw_message.partition())

    def offset(self) -> int:
        """Return the offset in the partition."""
        return cast("int", self.raw_message.offset())

    def headers(self) -> list[tuple[str, bytes | None]]:
        """Return the headers' names and values; an empty list if there are none."""
        return headers_of(self.raw_message)

    def timestamp(self) -> tuple[int, int]:
        """Return the timestamp's type, and its milliseconds since the epoch."""
        return self.raw_message.timestamp()
