"""Finds the types under which a stored value may never have been checked.

Pydantic refused `typing.TypedDict` on Python 3.11, so releases up to 0.16 stored any data under
such a type, for example a dict to which an insert had added `_id`.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import typing
from collections import deque
from collections.abc import Mapping, MutableMapping, Sequence
from decimal import Decimal
from enum import Enum
from types import NoneType, UnionType
from typing import Any, get_args, get_origin
from uuid import UUID

from bson import Binary, Decimal128, Int64, ObjectId, Timestamp

from saferetry._base.signatures import field_annotations
from saferetry._values.hints import parts_of

# The stored form keeps these by itself, whereas validation must rebuild an enum or a model.
_KEPT_CLASSES = frozenset(
    {str, int, float, bool, bytes, NoneType, Decimal, UUID}
    | {Binary, Decimal128, Int64, ObjectId, Timestamp}
    | {dt.datetime, dt.date, dt.time, dt.timedelta}
    | {dict, list, tuple, set, frozenset, deque, Mapping, MutableMapping, Sequence}
    | {Any, object, UnionType}
)


def may_be_unchecked(annotation: Any) -> bool:
    """Return whether a type has a `typing.TypedDict`, and nothing that must be rebuilt."""
    parts = [annotation]
    for part in parts:
        kind = get_origin(part) or part
        inner = [*get_args(part)]
        if hasattr(kind, "__required_keys__"):  # a `TypedDict`, also that of typing_extensions
            with contextlib.suppress(Exception):  # Pydantic cannot have resolved them either
                inner += field_annotations(kind).values()
        elif isinstance(kind, Enum) or (isinstance(kind, type) and kind not in _KEPT_CLASSES):
            return False
        else:
            inner += parts_of(kind)  # what an alias or a `NewType` stands for
        parts += [each for each in inner if each not in parts]  # the loop goes on to them
    return any(typing.is_typeddict(get_origin(part) or part) for part in parts)
