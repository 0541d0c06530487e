"""Recognises the Kafka messages of confluent-kafka, aiokafka and kafka-python, also if wrapped."""

import inspect
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from operator import attrgetter
from types import SimpleNamespace
from typing import Any

from saferetry._base.objects import has_key, is_attribute_dict, module_name_of
from saferetry._client.driver.topology import namespace_of
from saferetry._frameworks.confluent_kafka import read_headers
from saferetry._values.models import is_model_class
from saferetry._values.serialization import SCALAR_TYPES

_PLAIN_TYPES = SCALAR_TYPES | {dict, list, tuple}
MESSAGE_FIELDS = ("topic", "partition", "offset", "key", "value", "timestamp")
_MISSING = object()
_members_of = attrgetter(*MESSAGE_FIELDS)
# By module and name, because these libraries are not dependencies.
_LIBRARY_CLASSES = {
    ("confluent_kafka.cimpl", "Message"),
    ("cimpl", "Message"),
    ("aiokafka.structs", "ConsumerRecord"),
    ("kafka.consumer.fetcher", "ConsumerRecord"),
}
# The prefixes of headers that name one sending of a message: those of the W3C's trace context,
# of Zipkin, Jaeger, Datadog, Sentry and X-Ray, of FastStream, and of the outbox.
_SENDING_HEADERS = (
    *("traceparent", "tracestate", "baggage", "x-b3-", "uber-trace-id", "x-datadog-"),
    *("sentry-trace", "x-amzn-trace-id", "correlation_id", "saferetry-id"),
)


@dataclass(slots=True)
class MessageIdentity:
    """A Kafka message, independent of the client library.

    Attributes:
        position: "topic/partition/offset", which serves as the idempotency key.
        topic: the topic's name.
        key: the key, as bytes or as a deserializer has left it.
        value: the value, likewise.
        timestamp: the timestamp, without its type.
        headers: the headers, as pairs.
    """

    position: str
    topic: str
    key: object
    value: object
    timestamp: object
    headers: tuple[Any, ...]

    @property
    def content(self) -> dict[str, object]:
        """The fields in version 1 of the fingerprint."""
        return {"key": self.key, "value": self.value, "timestamp": self.timestamp}

    @property
    def envelope(self) -> dict[str, Any]:
        """The fields that version 2 adds."""
        return {"topic": self.topic, "headers": self.headers}

    def as_resent(self) -> object:
        """Return a message with only the parts that are equal when a producer sends it again."""
        headers = [pair for pair in self.headers if not names_sending(pair)]
        parts = {**dict.fromkeys(MESSAGE_FIELDS), **self.content, "timestamp": None}
        return SimpleNamespace(**{**parts, "topic": self.topic, "headers": headers})


def names_sending(header: object) -> bool:
    """Return whether a header differs each time that a message is sent."""
    name = header[0] if isinstance(header, list | tuple) and header else None
    return isinstance(name, str) and name.lower().startswith(_SENDING_HEADERS)


def attribute_of(value: object, name: str, default: object = None) -> Any:
    """Return an attribute that any argument may have, without changing a dict with attributes."""
    kind: type = type(value)
    if is_attribute_dict(kind) and _lacks_key(value, name):
        return default
    try:
        return getattr(value, name, default)
    except KeyError:  # its `__getattr__` looks into a dict
        return default


def _lacks_key(value: Any, name: str) -> bool:
    """Return whether a dict with attributes would have to make up this one."""
    return not has_key(value, name) and inspect.getattr_static(value, name, _MISSING) is _MISSING


@lru_cache(maxsize=1024)
def _fields_to_ask_first(kind: type) -> tuple[str, ...]:
    """Return the fields of a message for which a class has no property or other descriptor.

    An object is asked for these first. A descriptor, such as that of `post.topic`, may load a
    document. That would happen before the transaction, so the handler would update stale data.

    Models and mappings are the exception. Their stored fingerprints include whatever such a
    descriptor has cached in them, so it must still run.
    """
    if (is_model_class(kind) or issubclass(kind, Mapping)) and not is_attribute_dict(kind):
        return ()
    declared = {name for base in kind.__mro__[:-1] for name in vars(base).copy()}
    may_run_code = not declared.isdisjoint((*MESSAGE_FIELDS, "__getattr__", "__getattribute__"))
    if not may_run_code or kind is SimpleNamespace or is_library_class(kind):
        return ()  # the order does not matter, and asking twice takes time
    # `__getattr__` may load documents too, so begin with the least likely name for a reference.
    names = sorted(MESSAGE_FIELDS, key=lambda name: name != "offset")
    return tuple(name for name in names if name not in declared)


def unwrap(value: object) -> Any:
    """Return the library's message or batch that a framework has wrapped, or else the value."""
    return attribute_of(value, "raw_message", value)


def holds_messages(value: object) -> bool:
    """Return whether a value is a Kafka message, or a list or tuple of them."""
    value = unwrap(value)
    if isinstance(value, list | tuple) and value and message_of(value[0]):
        return True
    return message_of(value) is not None


def messages_in(value: object) -> list[MessageIdentity]:
    """Return the messages of a value that `holds_messages`."""
    value = unwrap(value)
    items = value if isinstance(value, list | tuple) and not message_of(value) else [value]
    return list(filter(None, map(message_of, items)))


def is_consumer(value: object) -> bool:
    """Return whether a value is the consumer of one of these libraries."""
    kind = type(value)
    if not callable(getattr(kind, "subscribe", None)):  # a model may have fields of these names
        return False
    return hasattr(kind, "assignment")


def message_of(value: Any) -> MessageIdentity | None:
    """Return the Kafka message that a value represents, or None."""
    kind: type = type(value)
    if kind in _PLAIN_TYPES:
        return None
    # The commonest class needs no inspection, which would take most of the time.
    if kind is _confluent_class():
        topic, partition, offset = value.topic(), value.partition(), value.offset()
        key, payload, timestamp = value.key(), value.value(), value.timestamp()
    else:
        if not is_library_class(kind):
            if namespace_of(value) is not None:
                return None  # a database or collection object has every attribute
            value = unwrap(value)
            unwrapped_kind: type = type(value)
            for name in _fields_to_ask_first(unwrapped_kind):
                if attribute_of(value, name, _MISSING) is _MISSING:
                    return None
        try:
            members = _members_of(value)
        except AttributeError, KeyError:
            return None
        if any(map(callable, members)):  # as in confluent-kafka
            members = tuple(member() if callable(member) else member for member in members)
        topic, partition, offset, key, payload, timestamp = members
    if isinstance(timestamp, tuple):  # confluent-kafka adds the timestamp's type
        timestamp = timestamp[-1]
    position = f"{topic}/{partition}/{offset}"
    return MessageIdentity(position, str(topic), key, payload, timestamp, _headers_of(value))


@lru_cache(maxsize=1024)
def is_library_class(kind: type) -> bool:
    """Return whether a class is exactly that of a client library's messages."""
    return (module_name_of(kind), kind.__name__) in _LIBRARY_CLASSES


def _headers_of(message: object) -> tuple[object, ...]:
    """Return the headers as pairs. Without any, the libraries give None, a list or a tuple."""
    headers = attribute_of(message, "headers")
    if callable(headers):
        headers = read_headers(message)
    if headers is None:
        return ()
    if isinstance(headers, (list, tuple)):
        return tuple(headers)
    return tuple(headers.items()) if isinstance(headers, dict) else ()


class MessageSnapshot:
    """The parts of messages that a handler can replace, as with confluent-kafka's `set_value`.

    Args:
        messages: the client library's own objects.
        headers: a copy of the headers of each.
    """

    def __init__(
        self, messages: Iterable[Any] = (), headers: Iterable[Sequence[object]] = ()
    ) -> None:
        self._messages = list(messages)
        self._headers = list(headers)
        self._values = _read(self._messages, "value")
        self._keys = _read(self._messages, "key")
        self._topics = _read(self._messages, "topic")

    def add(self, message: Any, identity: MessageIdentity) -> None:
        """Save the client library's own object, of which `message_of` has just given the parts."""
        topic = message.topic
        self._messages.append(message)
        self._headers.append(identity.headers)
        self._values.append(identity.value)
        self._keys.append(identity.key)
        self._topics.append(topic() if callable(topic) else topic)

    def add_undecoded(self, items: Sequence[object]) -> bool:
        """Save a library's own messages if all have immutable keys and values, and return True.

        Such messages hold nothing else that a rerun needs.
        """
        if not (items and all(map(is_library_class, map(type, items)))):
            return False
        values, keys = _read(items, "value"), _read(items, "key")
        if not SCALAR_TYPES.issuperset(map(type, values + keys)):
            return False
        self._messages += items
        self._headers += map(_headers_of, items)
        self._values += values
        self._keys += keys
        self._topics += _read(items, "topic")
        return True

    def has_changed(self) -> bool:
        """Return whether any message has another value or key now."""
        messages = self._messages
        return _read(messages, "value") != self._values or _read(messages, "key") != self._keys

    def restore(self) -> None:
        """Give the messages their original parts."""
        parts = (self._values, self._keys, self._topics, self._headers)
        confluent_class = _confluent_class()  # asking each message would take longer
        has_all_setters = hasattr(confluent_class, "set_topic")  # since confluent-kafka 2.13
        for message, value, key, topic, headers in zip(self._messages, *parts, strict=True):
            is_known = has_all_setters and type(message) is confluent_class
            if is_known or attribute_of(message, "set_value") is not None:
                message.set_value(value)
            elif not callable(message.value) and message.value is not value:
                message.value = value
            if is_known or attribute_of(message, "set_topic") is not None:  # as in a wrapper
                message.set_key(key)
                message.set_topic(topic)
                message.set_headers(list(headers) or None)  # `headers()` returns this very list


def _confluent_class() -> object:
    """Return confluent-kafka's `Message`, or None if the program has not imported it."""
    return getattr(sys.modules.get("confluent_kafka.cimpl"), "Message", None)


def _read(messages: Iterable[object], field: str) -> list[object]:
    members = map(attrgetter(field), messages)
    return [member() if callable(member) else member for member in members]
