"""The form in which a topic's `same=` compares a value. Its hash is stored, so it is frozen.

It tells apart what the two versions of a call's fingerprint do together: values, classes, the
members of sets, `_id`s and microseconds. Those versions need a walk each, because their stored
forms differ. Every message of a batch pays for this one, so it walks only once.

A form consists of None, booleans, numbers, strings, bytes, lists and dicts. Any other value becomes
a tuple of its kind and its content. `ascii` prints all of these alike on every Python.
"""

import contextlib
import datetime as dt
from collections.abc import Mapping
from decimal import Decimal
from enum import Enum
from string.templatelib import Template
from typing import Any
from uuid import UUID

from bson import Code
from bson.codec_options import TypeRegistry

from saferetry._base.clock import DATE_TYPES
from saferetry._handlers.identity.canonical import MAX_DEPTH, encode, too_deep
from saferetry._handlers.identity.values import (
    INT64_RANGE,
    Reduced,
    content_of,
    kind_of_model,
    normal_number,
    reduce,
    repeated_fields,
)
from saferetry._values.models import is_mere_model_class
from saferetry._values.protobuf import (
    is_protobuf,
    is_repeated_field,
    sent_content_of,
    without_struct,
)
from saferetry._values.sentinels import is_sentinel, name_of_sentinel
from saferetry._values.serialization import STANDARD_CODEC
from saferetry.errors import ConfigurationError

_NAME = "same"
_OWN_FORM = frozenset({str, bytes, bool, type(None)})
_TEXT = frozenset({str})
_EPOCH = dt.datetime.fromtimestamp(0, dt.UTC)
_MICROSECOND = dt.timedelta(microseconds=1)


def comparable_form(value: object) -> bytes:
    """Return bytes that are equal for two values if those mean the same, as `20` and `20.0` do.

    Raises:
        ConfigurationError: the value has a class that cannot be compared.
        UnusableValueError: it contains itself, or is nested too deeply.
    """
    try:
        return ascii(_form(value, 0)).encode()
    except RecursionError:
        raise too_deep(_NAME) from None


def _form(value: Any, depth: int) -> object:
    kind: type = type(value)
    if kind in _OWN_FORM or (kind is int and value in INT64_RANGE):
        return value
    if depth >= MAX_DEPTH:
        raise RecursionError
    if kind is dict:
        return _mapping_form(value, depth + 1)
    if kind is float or kind is Decimal:
        return _number_form(value)
    if is_mere_model_class(kind):
        return kind_of_model(value), _mapping_form(content_of(value, normal=True), depth + 1)
    if isinstance(value, dt.datetime):
        return "datetime", _microseconds_since_epoch(value)
    if kind is not list and isinstance(value, Mapping):
        mapping = without_struct(value)
        items = {key: mapping[key] for key in mapping}  # `**` would bypass a dict subclass's lookup
        return _mapping_form(items | repeated_fields(value), depth + 1)
    if isinstance(value, (list, tuple)):
        return [_form(each, depth + 1) for each in value]
    return _other_form(value, depth + 1)


def _other_form(value: object, depth: int) -> object:
    if isinstance(value, UUID):
        return "UUID", value.int
    if isinstance(value, dt.date):
        return "date", value.toordinal()
    if isinstance(value, Enum):
        form = _form(value.value, depth)
        # An `IntEnum` or `StrEnum` equals its value.
        return form if value == value.value else (f"enum {type(value).__name__}", form)
    if isinstance(value, (int, float, Decimal)):
        return _number_form(value)
    if isinstance(value, str) and not isinstance(value, Code):
        return str.__str__(value)  # a subclass may print something else
    if isinstance(value, (set, frozenset)):
        return "set", sorted((_form(each, depth) for each in value), key=ascii)
    if reduced := reduce(value, normal=True) or _reduce_extended_kind(value):
        return reduced.kind, _form(reduced.content, depth)
    return "BSON", encode(_NAME, value, normal=True)


def _reduce_extended_kind(value: Any) -> Reduced | None:
    """Like `reduce`, for sentinels, Protobuf messages and template strings."""
    if is_sentinel(value):
        return Reduced("sentinel", name_of_sentinel(value))
    if is_protobuf(value):
        return Reduced(f"protobuf {value.DESCRIPTOR.name}", sent_content_of(value))
    if is_repeated_field(value):
        return Reduced("protobuf list", list(value))
    if isinstance(value, Template):
        # Without the source text of each expression, so that a variable can be renamed.
        fields = [(each.value, each.conversion, each.format_spec) for each in value.interpolations]
        return Reduced("template", [value.strings, fields])
    return None


def _encode_extended_kind(value: object) -> object:
    """Return a value that equals no string in BSON, or else the value, which BSON then refuses."""
    with contextlib.suppress(ConfigurationError):
        if _reduce_extended_kind(value):
            return Code(comparable_form(value).decode())
    return value


# Also encodes sentinels, Protobuf messages and template strings, for a call's fingerprint. Use it
# only where a value without a form is refused. Other places leave such a value out of their hash,
# as in the records of release 0.17, and that hash would change.
EXTENDED_CODEC = STANDARD_CODEC.with_options(
    type_registry=TypeRegistry(fallback_encoder=_encode_extended_kind)
)


def _microseconds_since_epoch(time: dt.datetime) -> int:
    if time.utcoffset() is None:  # BSON also takes a time without a zone for UTC
        time = time.replace(tzinfo=dt.UTC)
    # A subclass, such as Pendulum's, has arithmetic of its own.
    return DATE_TYPES[0].__sub__(time, _EPOCH) // _MICROSECOND


def _number_form(number: float | Decimal) -> object:
    if type(number) is float and abs(number) < INT64_RANGE.stop:  # common, and needs no `Decimal`
        return int(number) if number.is_integer() else number
    if not isinstance(number, Decimal):
        number = Decimal.from_float(number)  # noqa: FURB164 - signals nothing
    normal = normal_number(number)
    return ("number", normal) if isinstance(normal, str) else normal


def _mapping_form(mapping: Mapping[Any, Any], depth: int) -> object:
    if not _TEXT.issuperset(map(type, mapping)):
        items = [(_form(key, depth), mapping[key]) for key in mapping]
        if any(type(key) is not str for key, _ in items):
            return "mapping", sorted(((key, _form(item, depth)) for key, item in items), key=ascii)
        mapping = dict(items)
    form = {}
    for key in sorted(mapping):
        item = mapping[key]
        # Most items are text, and a call for each would take longer.
        form[key] = item if type(item) is str else _form(item, depth)
    return form
