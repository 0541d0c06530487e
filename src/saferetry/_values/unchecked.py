"""Reads the stored values that may never have been checked against their type.

Pydantic refused `typing.TypedDict` on Python 3.11, so releases up to 0.16 stored any data under
such a type, for example a dict to which an insert had added `_id`.
"""

import contextlib
import datetime as dt
import typing
from collections import deque
from collections.abc import Iterable, Mapping, MutableMapping, Sequence
from decimal import Decimal
from enum import Enum
from types import NoneType, UnionType
from typing import Any, get_origin
from uuid import UUID

from bson import Binary, Decimal128, Int64, ObjectId, Timestamp

from saferetry._values.adapter import Adapter, MismatchError, data_in
from saferetry._values.equality import is_part_of
from saferetry._values.hints import is_typed_dict, parts_of

# The stored form keeps these by itself, whereas validation must rebuild an enum or a model.
_KEPT_CLASSES = frozenset(
    {str, int, float, bool, bytes, NoneType, Decimal, UUID}
    | {Binary, Decimal128, Int64, ObjectId, Timestamp}
    | {dt.datetime, dt.date, dt.time, dt.timedelta}
    | {dict, list, tuple, set, frozenset, deque, Mapping, MutableMapping, Sequence}
    | {Any, object, UnionType}
)


def has_typed_dict(annotation: Any) -> bool:
    """Return whether a type has a `typing.TypedDict` outside its models."""
    return any(map(typing.is_typeddict, _kinds_in(annotation)))


def may_be_unchecked(annotation: Any) -> bool:
    """Return whether a type has a `typing.TypedDict`, and nothing that must be rebuilt."""
    return has_typed_dict(annotation) and not any(map(_must_be_rebuilt, _kinds_in(annotation)))


def _kinds_in(annotation: Any) -> list[Any]:
    return [get_origin(part) or part for part in parts_of(annotation, with_items=True)]


def _must_be_rebuilt(kind: Any) -> bool:
    if isinstance(kind, type):
        return kind not in _KEPT_CLASSES and not is_typed_dict(kind)
    return isinstance(kind, Enum)  # in a `Literal`


def load_from_union(text: str, named: Adapter, others: Iterable[Adapter]) -> Any:
    """Return data that may have been stored under the wrong member of a union.

    On Python 3.11, the union's first `TypedDict` took the values of its other members too.

    Args:
        text: the stored form.
        named: the adapter of the member under whose name it was stored.
        others: those of the union's other members.

    Raises:
        MismatchError: no member keeps all of the data as it is.
    """
    data = data_in(text)
    readings = []
    for adapter in (named, *others):
        with contextlib.suppress(MismatchError):
            value = adapter.load(text)
            readings.append(value)
            # Only the named member can have been checked, and so have stored an enum as its value.
            kept = data_in(adapter.dump(value, lenient=True)[0]) if adapter is named else value
            if kept == data:
                return value
    if readings and is_part_of(readings[0], data):
        return data  # it has an undeclared key, such as the `_id` that an insert adds
    raise MismatchError("no member of the union keeps all of it")
