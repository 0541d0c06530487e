"""The canonical BSON of an argument. For what release 0.2 accepts, the exact form is frozen."""

import datetime as dt
from collections.abc import Callable, Mapping
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID

import bson
from bson import Code, CodecOptions, ObjectId

from saferetry._base.blame import UnusableValueError
from saferetry._base.clock import DATE_TYPES
from saferetry._client.driver.topology import namespace_of
from saferetry._handlers.identity.messages import MessageIdentity
from saferetry._handlers.identity.values import INT64_RANGE, content_of, normal_number, reduce
from saferetry._values.models import is_mere_model_class
from saferetry._values.protobuf import without_struct
from saferetry._values.serialization import (
    SCALAR_TYPES,
    STANDARD_CODEC,
    UNENCODABLE,
    describe_type,
    is_unknown_class,
)
from saferetry._values.type_markers import encode_field, fails_on_marker
from saferetry.errors import ConfigurationError

MAX_DEPTH = 200  # MongoDB accepts no deeper document

_ANY_SET = Code("set")  # its members are in the details
_OWN_FORM = SCALAR_TYPES - {float}  # canonical as they are, unless BSON refuses them
_NEVER_CONVERTED = (_OWN_FORM - {int}) | {DATE_TYPES[0], ObjectId, UUID}
_TEXT = frozenset({str})
_AS_BASE_CLASS: dict[type, Callable[[Any], object]] = {
    str: str.__str__,
    bytes: bytes.__bytes__,
    float: float.__float__,
}


def encode(
    name: str, value: object, *, normal: bool, codec: CodecOptions[Any] = STANDARD_CODEC
) -> bytes:
    """Return the canonical BSON of an argument's exact or normal form.

    Raises:
        ConfigurationError: the argument has a class that cannot be encoded. The message names it.
        UnusableValueError: its content cannot be.
    """
    try:
        return encode_field(name, _canonical(value, 0, normal=normal), codec)
    except RecursionError:
        raise too_deep(name) from None
    except UnicodeEncodeError:
        raise UnusableValueError(
            f"the argument {name!r} contains a lone surrogate, which is not valid Unicode: pass "
            "such text as bytes, or replace that character. The handler did not run"
        ) from None  # the original error holds the text
    except UNENCODABLE as exc:
        error_type = ConfigurationError if is_unknown_class(exc) else UnusableValueError
        raise error_type(
            f"the argument {name!r} is a {describe_type(value, exc)}, which cannot be compared "
            "with that of a repeated call. Pass its data as plain values, dataclasses or Pydantic "
            "models. If same=(...) leaves it out, a call that differs only in it is skipped. If "
            "it is an upload or an iterator, read it before the call"
        ) from None  # the original message contains the value


def encode_message(message: MessageIdentity) -> bytes:
    """Return `encode` of the normal form of a message's fields, and raise as that does."""
    fields = {  # in their canonical order
        "headers": message.headers,
        "key": message.key,
        "timestamp": message.timestamp,
        "topic": message.topic,
        "value": message.value,
    }
    if _is_canonical(message):
        try:
            return bson.encode({"message": fields})
        except UNENCODABLE:
            pass  # such as a number beyond 64 bits, which has another form
    return encode("message", fields, normal=True)


def _is_canonical(message: MessageIdentity) -> bool:
    """Return whether a message needs no conversion, as when no deserializer has touched it."""
    for header in message.headers:
        if type(header) is not tuple or not _OWN_FORM.issuperset(map(type, header)):
            return False
    return (
        type(message.key) in _OWN_FORM
        and type(message.value) in _OWN_FORM
        and type(message.timestamp) in _OWN_FORM
    )


def too_deep(name: str) -> UnusableValueError:
    """Return the error for an argument that exceeds the nesting limit."""
    return UnusableValueError(
        f"the argument {name!r} contains itself, or is nested deeper than the limit of "
        f"{MAX_DEPTH} levels: pass a flatter value. The handler did not run"
    )


def _canonical(value: Any, depth: int, *, normal: bool) -> object:
    """Sort keys, unify equal numbers, and convert the types that BSON lacks."""
    if depth > MAX_DEPTH:
        raise RecursionError
    kind: type = type(value)
    if kind is dict:
        return _canonical_mapping(value, depth, normal=normal)
    if kind is Decimal:
        return normal_number(value) if normal else _canonical_leaf(value, normal=False)
    if kind is int:
        return value if value in INT64_RANGE else normal_number(Decimal(value))
    if kind in _NEVER_CONVERTED or (kind is float and value % 1):
        return value
    if is_mere_model_class(kind):
        return _canonical_mapping(content_of(value, normal=normal), depth, normal=normal)
    if kind is not list and isinstance(value, Mapping):
        return _canonical_mapping(without_struct(value), depth, normal=normal)
    if isinstance(value, (list, tuple)):
        return [_canonical(each, depth + 1, normal=normal) for each in value]
    if isinstance(value, Enum):
        return _canonical(value.value, depth, normal=normal)
    if reduced := reduce(value, normal=normal):
        return _canonical(reduced.content, depth, normal=normal)
    return _canonical_leaf(value, normal=normal)


def _canonical_mapping(mapping: Mapping[Any, Any], depth: int, *, normal: bool) -> object:
    has_text_keys = _TEXT.issuperset(map(type, mapping))
    keys = sorted(mapping) if has_text_keys else sorted(mapping, key=str)
    document_id = mapping.get("_id")
    if document_id is not None and isinstance(document_id, ObjectId):
        keys = [key for key in keys if key != "_id"]  # PyMongo adds one to a document on insert
    if keys and depth >= MAX_DEPTH:
        raise RecursionError
    canonical = {}
    for key in keys:
        item = mapping[key]
        kind = type(item)
        # Most items stay as they are, and a call for each would double the time.
        if not (
            kind in _NEVER_CONVERTED
            or (kind is int and item in INT64_RANGE)
            or (kind is float and item % 1)
        ):
            item = _canonical(item, depth + 1, normal=normal)
        canonical[key if has_text_keys else str(key)] = item
    return canonical


def _canonical_leaf(value: object, *, normal: bool) -> object:
    if normal and isinstance(value, Decimal):
        return normal_number(value)
    if isinstance(value, Decimal | dt.date) and not isinstance(value, dt.datetime):
        return f"{type(value).__name__} {value}"
    if isinstance(value, int | float) and value % 1 == 0 and abs(value) < 2**63:
        return int(value)
    if isinstance(value, set | frozenset):
        return _ANY_SET
    for base, as_base in _AS_BASE_CLASS.items():
        if isinstance(value, base) and fails_on_marker(value):
            return as_base(value)
    namespace = namespace_of(value)
    return value if namespace is None else namespace
