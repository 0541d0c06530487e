"""The table of payloads and arguments. A new row is tried with each way of calling."""

import dataclasses
import enum
import threading
from collections import deque
from collections.abc import Callable
from datetime import UTC, datetime
from decimal import Decimal
from functools import cached_property
from typing import Any, NamedTuple

import attrs
import msgspec
import pydantic
from google.protobuf.duration_pb2 import Duration
from google.protobuf.struct_pb2 import Struct
from werkzeug.local import LocalProxy

from tests.compatibility.comparison.corpus.observations import constant


class Payload(NamedTuple):
    """How to make a payload, and how a handler modifies it. A second change must show."""

    make: Callable[[], Any]
    change: Callable[[Any], None] = lambda payload: None


class Plain:
    def __init__(self, cents, part=None):
        self.cents = cents
        self.part = part


class Slotted:
    __slots__ = ("cents",)

    def __init__(self, cents):
        self.cents = cents


@dataclasses.dataclass
class Data:
    cents: int


class Model(pydantic.BaseModel):
    cents: int
    part: Any = None


@attrs.define
class Defined:
    cents: int

    @cached_property
    def service(self):
        return SERVICE


class Packed(msgspec.Struct):
    cents: int


class Pair(NamedTuple):
    name: str
    amounts: list[int]


class AttributeDict(dict):
    """Raises `KeyError` for an unknown attribute."""

    __getattr__ = dict.__getitem__


class GrowingDict(dict):
    """Gains a key for each attribute that is asked for."""

    def __getattr__(self, name):
        if name.startswith("__"):
            raise AttributeError(name)
        return self.setdefault(name, [])


class Currency(enum.Enum):
    EUR = "EUR"


class Kind:
    def __init__(self, name):
        self.name = name


class Service:
    def __init__(self):
        self.rates = {"EUR": 1}
        self.lock = threading.Lock()


REFUND = constant("constant", Kind("refund"))
MISSING = constant("sentinel", object())
SERVICE = constant("service", Service())


def add_to_item(payload):
    payload["cents"] += 1


def add_to_attribute(payload):
    payload.cents += 1


def add_a_second(payload):
    payload.seconds += 1


def add_to_set(amounts):
    amounts.add(len(amounts))


def make_with_cached_service():
    defined = Defined(30)
    assert defined.service is SERVICE
    return defined


def make_proxy():
    target = Plain(30)
    return LocalProxy(lambda: target)


def make_struct():
    struct = Struct()
    struct["cents"] = 30
    return struct


def make_cycle():
    parent = Plain(30)
    parent.part = Plain(1, parent)
    return parent


def make_rich_dict():
    at = datetime(2026, 1, 1, tzinfo=UTC)
    return {"cents": 30, "at": at, "rate": Decimal("1.50"), "currency": Currency.EUR}


def make_twins():
    shared = Plain(30)
    return [shared, shared]


def holding(holder, change_holder, part):
    """Return the row for a payload that has another inside."""

    def change(payload):
        change_holder(payload)
        part.change(payload["part"] if holder is dict else payload.part)

    return Payload(lambda: holder(cents=30, part=part.make()), change)


def inside_plain_class(make, change):
    """Return the row for an object of which a handler modifies only a part."""
    return holding(Plain, lambda holder: None, Payload(make, change))


# These are tried alone, and inside each of the holders.
PARTS = {
    "plain class": Payload(lambda: Plain(30), add_to_attribute),
    "Protobuf": Payload(lambda: Duration(seconds=30), add_a_second),
    "constant": Payload(lambda: REFUND),
    "sentinel": Payload(lambda: MISSING),
    "service with a lock": Payload(lambda: SERVICE),
}
HOLDERS = {
    "dict": (dict, add_to_item),
    "model": (Model, add_to_attribute),
    "plain class": (Plain, add_to_attribute),
}
SIMPLE_PAYLOADS = {
    "bytes": Payload(lambda: b"30"),
    "dict": Payload(make_rich_dict, add_to_item),
    "named tuple": Payload(lambda: Pair("ada", [30]), lambda payload: payload.amounts.append(1)),
    "dataclass": Payload(lambda: Data(30), add_to_attribute),
    "model": Payload(lambda: Model(cents=30), add_to_attribute),
    "class with slots": Payload(lambda: Slotted(30), add_to_attribute),
    "set": Payload(lambda: {30}, add_to_set),
    "attrs": Payload(lambda: Defined(30), add_to_attribute),
    "msgspec": Payload(lambda: Packed(30), add_to_attribute),
    "Protobuf Struct": Payload(make_struct, add_to_item),
    "dict with attributes": Payload(lambda: AttributeDict(cents=30), add_to_item),
    "growing dict": Payload(lambda: GrowingDict(cents=30), add_to_item),
    "own lock": Payload(lambda: Plain(30, threading.Lock()), add_to_attribute),
    "cycle": Payload(make_cycle, add_to_attribute),
    "one object twice": Payload(make_twins, lambda payload: add_to_attribute(payload[0])),
    **PARTS,
}
PAYLOADS = {
    **SIMPLE_PAYLOADS,
    "deque in a plain class": inside_plain_class(lambda: deque([30]), lambda part: part.append(1)),
    "proxy in a plain class": inside_plain_class(make_proxy, add_to_attribute),
    "cached service in attrs": Payload(make_with_cached_service, add_to_attribute),
    **{
        f"{name} in a {holder}": holding(*HOLDERS[holder], part)
        for name, part in PARTS.items()
        for holder in HOLDERS
    },
}
