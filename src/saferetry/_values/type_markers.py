"""Encodes values whose `__getattr__` may raise another error than `AttributeError`.

BSON asks every value of an unfamiliar class for its `_type_marker`. Since Python 3.13, it passes on
any error of that lookup, such as the `KeyError` of a wrapper that looks into a dict.
"""

from collections.abc import Mapping
from typing import Any

import bson
from bson import CodecOptions
from bson.errors import BSONError, InvalidDocument


def encode_field(name: str, value: object, codec: CodecOptions[Any]) -> bytes:
    """Return the BSON of a document with one field, and raise as `bson.encode` does.

    A value whose `__getattr__` fails is refused like any other of a class that BSON lacks.
    """
    try:
        return bson.encode({name: value}, codec_options=codec)
    except BSONError, RecursionError:
        raise
    except Exception:
        kind = _class_that_fails(value)
        if kind is None:
            raise
        # In BSON's words, which `is_unknown_class` and `describe_type` read.
        raise InvalidDocument(f"cannot encode object, of type: {kind!r}") from None


def fails_on_marker(value: object) -> bool:
    """Return whether a value raises an error when BSON asks it for its marker."""
    try:
        getattr(value, "_type_marker", None)
    except Exception:  # noqa: BLE001 - that of a user's `__getattr__`
        return True
    return False


def _class_that_fails(value: Any) -> type | None:
    """Return the class of the first part of a value that fails in that way, if there is one."""
    if fails_on_marker(value):
        return type(value)
    if isinstance(value, Mapping):
        value = list(value.values())
    if isinstance(value, list | tuple):
        return next(filter(None, map(_class_that_fails, value)), None)
    return None
