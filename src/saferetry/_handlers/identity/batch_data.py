"""Tells which of a call's other arguments may have been computed from its batch.

Such an argument cannot be cut with the batch, and would take effect again for each part.
"""

import hashlib
from collections import deque
from collections.abc import Iterable, Mapping, Set
from decimal import Decimal
from enum import Enum
from types import GetSetDescriptorType
from typing import Any

from saferetry._base import clock
from saferetry._base.objects import is_instance
from saferetry._handlers.identity.canonical import encode
from saferetry._values.models import fields_of, is_model
from saferetry.errors import ConfigurationError

_RECENT = 24 * 3600  # seconds; a float this close to the present is a time, not a total


def item_count(value: Any) -> int:
    """Return the length of a container, an array, a table or a `RootModel`, or else 0."""
    if is_instance(value, "pydantic.root_model", "RootModel"):
        value = value.root
    if isinstance(value, list | tuple | deque | Set | Mapping):
        return len(value)
    shape = value.shape if _is_array_class(type(value)) else None
    return next(iter(shape), 0) if isinstance(shape, Iterable) else 0


def _is_array_class(kind: type) -> bool:
    """Tell an array or a table from a model whose field or lazy reference is named `shape`."""
    shape = getattr(kind, "shape", None)
    if shape is None:
        return False
    is_computed = isinstance(shape, property | GetSetDescriptorType)
    return hasattr(kind, "ndim") or (is_computed and hasattr(kind, "__len__"))


def has_item_for_each(value: object, count: int) -> bool:
    """Return whether a value, or a model's field, has as many items as there are messages."""
    fields = fields_of(value).values() if is_model(value) else ()
    return count in map(item_count, (value, *fields))


def digest_of_possible_total(value: object) -> str | None:
    """Return a hash of a number, a container or a model, any of which may sum up a batch.

    Return None for what describes a delivery or serves the call: text, an ID, a time, a service.
    """
    if isinstance(value, bool | Enum):
        return None
    if isinstance(value, float) and abs(value - clock.since_epoch()) < _RECENT:
        return None
    if not (isinstance(value, int | float | Decimal) or is_model(value) or item_count(value)):
        return None
    try:
        return hashlib.sha256(encode("value", value, normal=True)).hexdigest()[:16]
    except ConfigurationError, RuntimeError:  # it holds services, or other threads are using it
        return None
