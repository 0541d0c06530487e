"""Keeps the fingerprint of a dict that makes up the attributes it lacks, as `addict.Dict` does.

Releases up to 0.6 asked such an argument for a message's attributes, and hashed the outcome. Their
records must still match, so a copy is asked in the same way.
"""

from types import SimpleNamespace
from typing import Any

from saferetry._base.objects import has_key, is_attribute_dict
from saferetry._handlers.identity.messages import MESSAGE_FIELDS
from saferetry._values.copying import DeepCopier


def with_invented_keys(argument: Any) -> Any:
    """Return what is hashed for an argument, which is nearly always the argument itself."""
    if type(argument) is not list or not argument:
        return _after_asking(argument)
    first = _after_asking(argument[0])
    if first is argument[0]:
        return argument
    is_message = type(first) is SimpleNamespace
    return [first, *(map(_after_asking, argument[1:]) if is_message else argument[1:])]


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
    except AttributeError, KeyError:
        return asked
