"""Keeps the fingerprint of an argument that changes when it is asked for a message's attributes.

Earlier releases asked, and hashed the outcome. Their records must still match in two cases:

- Up to 0.6, a dict could make up the attributes that it lacks, as `addict.Dict` does. A copy is
  asked in the same way.
- Up to 0.10, a model's property `topic` could store its result in an attribute such as `_topic`.
  The property is still read if the model is hashed.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from functools import cached_property, lru_cache
from types import SimpleNamespace
from typing import Any

from saferetry._base.objects import has_key, is_attribute_dict
from saferetry._identity.messages import MESSAGE_FIELDS, attribute_of
from saferetry._values.copying import DeepCopier
from saferetry._values.models import is_model
from saferetry._values.serialization import SCALAR_TYPES

_MISSING = object()


def with_invented_keys(argument: Any) -> Any:
    """Return what is hashed for an argument, which is nearly always the argument itself."""
    if type(argument) in SCALAR_TYPES:
        return argument
    fill_hashed_caches(argument)
    if type(argument) is not list or not argument:
        return _after_asking(argument)
    first = _after_asking(argument[0])
    if first is argument[0]:
        return argument
    is_message = type(first) is SimpleNamespace
    return [first, *(map(_after_asking, argument[1:]) if is_message else argument[1:])]


def fill_hashed_caches(argument: object) -> None:
    """Read the properties of an argument, or of its first item, whose results may be hashed."""
    value = argument[0] if isinstance(argument, (list, tuple)) and argument else argument
    kind: type = type(value)
    if kind is not dict and (is_model(value) or isinstance(value, Mapping)):
        for name in _fields_to_read(kind):
            if attribute_of(value, name, _MISSING) is _MISSING:
                break


@lru_cache(maxsize=1024)
def _fields_to_read(kind: type) -> list[str]:
    if is_attribute_dict(kind):
        return []
    # No fingerprint includes the result of a `functools.cached_property`.
    members = {name: inspect.getattr_static(kind, name, None) for name in MESSAGE_FIELDS}
    return [name for name, member in members.items() if not isinstance(member, cached_property)]


def _after_asking(value: Any) -> object:
    kind: type = type(value)
    if not is_attribute_dict(kind) or has_key(value, "raw_message"):
        return value
    try:
        # The items stay themselves, because the models among them are reset in place.
        asked = DeepCopier({id(item): item for item in value.values()}).copy(value)
        invented = asked.raw_message
    except Exception:  # noqa: BLE001 - most such classes make nothing up
        return value
    try:
        names = (*MESSAGE_FIELDS, "headers")
        return SimpleNamespace(**{name: getattr(invented, name) for name in names})
    except (AttributeError, KeyError):
        return asked
