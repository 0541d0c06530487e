"""Validates a message when it is published. Later, a bad one would hold up its whole topic."""

import re
from collections.abc import Iterable, Mapping

from saferetry._client.driver.types import Document
from saferetry._values.adapter import MismatchError
from saferetry._values.json_writer import UndeclaredJsonError, to_json
from saferetry._values.models import is_model
from saferetry._worker.kafka.messages import Headers
from saferetry._worker.runtime import tracing
from saferetry.errors import ConfigurationError

ID_HEADER = "saferetry-id"

Payload = bytes | str | None
GivenHeaders = Mapping[str, Payload] | Iterable[tuple[str, Payload]] | None

_TOPIC_NAME = re.compile(r"(?!\.\.?\Z)[a-zA-Z0-9._-]{1,249}")
_MAX_BYTES = 990_000  # leaves room for the ID and framing in librdkafka's default of 1,000,000
_HEADER_FRAMING = 6  # bytes, at most, for the two lengths


class UnpublishableClassError(ConfigurationError, TypeError):
    """The class is to blame and not the data, so the key stays free and the message waits."""


def new_message(topic: str, value: object, key: Payload, headers: GivenHeaders) -> Document:
    """Return the stored fields of a message, with the current trace context in its headers.

    Raises:
        UnpublishableClassError: a class in the value has two forms of JSON.
        TypeError: a part has the wrong type.
        ValueError: a name is illegal, or the message is too large.
    """
    if not isinstance(topic, str):
        raise TypeError(f"app.publish: the topic must be a str, not {type(topic).__name__}")
    if not _TOPIC_NAME.fullmatch(topic):
        raise ValueError(
            "app.publish: the first argument must be a topic's name, of 1 to 249 ASCII letters, "
            "digits, '.', '_' or '-'"
        )
    value = _value_as_bytes(value)
    key = _as_bytes(key, "the key")
    pairs = [] if headers is None else _header_pairs(headers)
    if tracing.tracer is not None:
        pairs = tracing.tracer.with_current_context(pairs)
    size = len(value or b"") + len(key or b"")
    for name, content in pairs:
        size += len(name.encode()) + len(content or b"") + _HEADER_FRAMING
    if size > _MAX_BYTES:
        raise ValueError(
            f"app.publish: the message for {topic} has {size:,} bytes, and the limit is "
            f"{_MAX_BYTES:,}: store the content, and publish its ID"
        )
    return {"topic": topic, "key": key, "value": value, "headers": [list(pair) for pair in pairs]}


def _header_pairs(headers: Iterable[object]) -> Headers:
    """Return the headers as bytes, without the ID of a message from which they are forwarded."""
    pairs: Headers = []
    for header in headers.items() if isinstance(headers, Mapping) else headers:
        match header:
            case (str() as name, content):
                if "\0" in name:
                    raise ValueError("app.publish: a header's name cannot contain a null character")
                if name != ID_HEADER:
                    pairs.append((name, _as_bytes(content, f"the header {name!r}")))
            case _:
                raise TypeError(
                    "app.publish: headers must be a mapping or (name, value) pairs, with str names"
                )
    return pairs


def _value_as_bytes(value: object) -> bytes | None:
    if isinstance(value, bytes | str | None):
        return _as_bytes(value, "the value")
    if not (is_model(value) or isinstance(value, Mapping)):
        raise TypeError(
            "app.publish: the value must be a Pydantic model, a dataclass, a dict, bytes, str or "
            f"None, not {type(value).__name__}: serialize it, as with json.dumps()"
        )
    try:
        return to_json(value, as_declared=True)
    except UndeclaredJsonError as exc:
        raise UnpublishableClassError(f"app.publish: {exc}") from None
    except MismatchError as exc:
        raise TypeError(
            f"app.publish: the {type(value).__name__} cannot be sent as JSON: {exc}. Change that "
            "part, or publish a dict of what the consumers need"
        ) from None


def _as_bytes(payload: object, subject: str) -> bytes | None:
    if payload is None:
        return None
    if isinstance(payload, str):
        return payload.encode()
    if isinstance(payload, bytes):
        return bytes(payload)  # BSON would keep the subtype of a `Binary`
    raise TypeError(
        f"app.publish: {subject} must be bytes, str or None, not {type(payload).__name__}: "
        "serialize it, as with str(), json.dumps() or model_dump_json()"
    )
