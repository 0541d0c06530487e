"""Turns what a case has seen into JSON that is equal in every process."""

import enum
import threading
from collections import deque
from datetime import date
from decimal import Decimal
from uuid import UUID

import attrs
from bson import ObjectId
from google.protobuf import json_format
from google.protobuf.message import Message as Protobuf
from werkzeug.local import LocalProxy

_SIMPLE = (str, bytes, int, float, type(None), Decimal, UUID, date, enum.Enum)
_constants = {}


def constant(name, value):
    """Declare an object that programs recognise by its identity, and return it."""
    _constants[id(value)] = (name, value)
    return value


def cost(count, *, factor=1.0, slack=0):
    """Return an observation that differs only if it exceeds `factor * released + slack`.

    Give a count that depends on the machine's speed more room than a busy machine can use up.
    """
    return {"cost": count, "factor": factor, "slack": slack}


def describe(value, parents=()):
    """Return a value's classes and contents as text. It asks the value for no attribute."""
    kind = type(value)
    if kind is LocalProxy:  # a rerun may get the target instead
        return describe(value._get_current_object(), parents)
    if id(value) in _constants:
        return f"<the {_constants[id(value)][0]}>"
    if id(value) in parents:
        return f"<cycle of {len(parents) - parents.index(id(value))}>"
    if issubclass(kind, _SIMPLE):
        return repr(value)
    if issubclass(kind, (BaseException, ObjectId, type(threading.Lock()))):
        return kind.__name__  # an error's text may be reworded
    if issubclass(kind, Protobuf):
        return f"{kind.__name__}({json_format.MessageToJson(value, indent=None, sort_keys=True)})"
    parents = (*parents, id(value))
    parts = [f"{name}={describe(member, parents)}" for name, member in _attributes(value)]
    if issubclass(kind, dict):
        parts += [f"{key!r}: {describe(item, parents)}" for key, item in dict.items(value)]
    elif issubclass(kind, (set, frozenset)):
        parts += sorted(describe(item, parents) for item in value)
    elif issubclass(kind, (list, tuple, deque, bytearray)):
        parts += [describe(item, parents) for item in value]
    return f"{kind.__name__}({', '.join(parts)})"


def _attributes(value):
    kind = type(value)
    if attrs.has(kind):  # its other slots are caches, which a copy may lack
        yield from attrs.asdict(value, recurse=False).items()
        return
    if kind.__dictoffset__:
        yield from object.__getattribute__(value, "__dict__").items()
    for name in vars(kind).get("__slots__", ()):
        if not name.startswith("__"):
            yield name, object.__getattribute__(value, name)
