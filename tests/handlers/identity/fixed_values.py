"""Every kind of value that a key or a fingerprint can be made of, for `fixed_records.py`.

The names of these classes and of their fields are hashed. Add values, but do not edit them.
"""

import builtins
import dataclasses
import datetime as dt
import ipaddress
import re
import uuid
from collections import ChainMap, Counter, OrderedDict, UserDict, defaultdict, deque
from dataclasses import dataclass, field
from decimal import Decimal
from enum import Enum, Flag, IntEnum, IntFlag, StrEnum
from fractions import Fraction
from functools import cached_property
from pathlib import PurePosixPath, PureWindowsPath
from types import MappingProxyType
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import bson
import pydantic
import typing_extensions
from bson import ObjectId
from confluent_kafka import Message
from google.protobuf.duration_pb2 import Duration
from google.protobuf.json_format import ParseDict
from google.protobuf.struct_pb2 import Struct
from google.rpc.http_pb2 import HttpHeader, HttpRequest
from pydantic import BaseModel, Field
from pydantic_core import MISSING
from werkzeug.datastructures import MultiDict

import saferetry
from saferetry.errors import KeyReusedError
from saferetry.testing import PublishedMessage

ID = UUID("0192f0c4-7b5e-7c3a-9d41-5a6b7c8d9e0f")
OBJECT_ID = ObjectId("6720f1a2b3c4d5e6f7081920")
TIME = dt.datetime(2026, 3, 29, 1, 30, 15, 250_000, tzinfo=dt.UTC)
UNSET = typing_extensions.Sentinel("UNSET")  # the builtin `sentinel` from Python 3.15 on


class Colour(Enum):
    RED = "red"


class Currency(StrEnum):
    EUR = "eur"


class Size(IntEnum):
    LARGE = 20


class Right(Flag):
    READ = 1
    WRITE = 2


class Mode(IntFlag):
    READ = 1
    WRITE = 2


class Mixed(str, Enum):  # noqa: UP042 - its `str()` is not its value
    PAID = "paid"


class Absent(Enum):
    NOTE = UNSET


class Sku(str):
    __slots__ = ()


class Point(NamedTuple):
    x: int
    y: int


class Service:
    """It has no form."""


class Order(BaseModel):
    cents: int
    note: str = ""


class Invoice(BaseModel):
    order: Order
    lines: list[Order] = []
    total: Decimal = Decimal("0.00")


class Open(BaseModel, extra="allow"):
    cents: int = Field(alias="amount")
    _seen: int = pydantic.PrivateAttr(default=0)


class Box[T](BaseModel):
    item: T


class Patch(BaseModel):
    id: int
    email: Any = MISSING


class Holder(BaseModel, frozen=True):
    item: Any = None


@dataclass
class Debit:
    cents: int
    note: str = ""
    tags: list[str] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Account:
    number: int


@dataclass
class Priced:
    cents: int

    def __post_init__(self):
        self.euros = self.cents / 100

    @cached_property
    def tax(self):
        return self.cents // 5


@pydantic.dataclasses.dataclass
class Checked:
    cents: int
    note: str = Field(default="")


def _with_cached_tax():
    priced = Priced(500)
    assert priced.tax == 100
    return priced


def _new_id():
    return ID


def _with_factory(factory):
    """Return a model and a dataclass whose only field was left to this factory."""
    model = pydantic.create_model("Made", item=(Any, Field(default_factory=factory)))
    plain = dataclasses.make_dataclass("Made", [("item", Any, field(default_factory=factory))])
    return model(), plain()


def _struct():
    return ParseDict({"cents": 500, "tags": ["a", None], "buyer": {"vip": True}}, Struct())


def _factory_values(factories):
    return {
        f"{kind} with default_factory={name}": value
        for name, factory in factories.items()
        for kind, value in zip(("model", "dataclass"), _with_factory(factory), strict=True)
    }


_PLAIN = {
    "None": None,
    "True": True,
    "zero": 0,
    "int": -20,
    "int of 64 bits": 2**40,
    "int beyond 64 bits": 10**30,
    "whole float": 20.0,
    "float": 0.1,
    "huge float": 1e300,
    "negative zero": -0.0,
    "infinity": float("inf"),
    "NaN": float("nan"),
    "empty str": "",
    "str": "order-1",
    "str beyond ASCII": 'Zoë "€" \\ \U0001f600\n',
    "str subclass": Sku("sku-1"),
    "bytes": b"order-1",
    "binary bytes": b"\xff\0\1",
    "16 zero bytes": bytes(16),
    "Decimal": Decimal("19.90"),
    "whole Decimal": Decimal("2.0E+1"),
    "binary Decimal": Decimal("0.50"),
    "Decimal NaN": Decimal("NaN"),
    "UUID": ID,
    "nil UUID": uuid.NIL,
    "max UUID": uuid.MAX,
    "date": TIME.date(),
    "datetime": TIME,
    "naive datetime": TIME.replace(tzinfo=None),
    "datetime with microseconds": TIME.replace(microsecond=250_123),
    "datetime in a zone": TIME.astimezone(ZoneInfo("Europe/Berlin")),
    "timedelta": dt.timedelta(days=-1, seconds=5, microseconds=7),
    "Enum": Colour.RED,
    "StrEnum": Currency.EUR,
    "IntEnum": Size.LARGE,
    "Flag": Right.READ | Right.WRITE,
    "IntFlag": Mode.READ | Mode.WRITE,
    "str and Enum": Mixed.PAID,
    "posix path": PurePosixPath("/srv/a b.txt"),
    "Windows path": PureWindowsPath(r"C:\srv\a.txt"),
    "pattern": re.compile(r"^a.b", re.IGNORECASE),
}
_BSON = {
    "ObjectId": OBJECT_ID,
    "Int64": bson.Int64(20),
    "Decimal128": bson.Decimal128("19.90"),
    "Binary": bson.Binary(b"abc", 128),
    "Code": bson.Code("return 1"),
    "Regex": bson.Regex("^a", "i"),
    "Timestamp": bson.Timestamp(1_700_000_000, 3),
    "DatetimeMS": bson.DatetimeMS(2**60),
    "DBRef": bson.DBRef("orders", OBJECT_ID),
    "MinKey": bson.MinKey(),
    "SON": bson.SON([("b", 1), ("a", 2)]),
}
# The form of these is the `str()` of another library, which may change with its version.
_PRINTED = {
    "time": dt.time(1, 30, 15, 250),
    "time in a zone": dt.time(1, 30, tzinfo=dt.timezone(dt.timedelta(hours=2))),
    "complex": 1.5 - 2j,
    "Fraction": Fraction(3, 4),
    "IPv4 address": ipaddress.ip_address("192.0.2.1"),
    "IPv6 address": ipaddress.ip_address("2001:DB8:0:0::1"),
    "IPv4 address in IPv6": ipaddress.ip_address("::ffff:192.0.2.1"),
    "network": ipaddress.ip_network("192.0.2.0/24"),
    "interface": ipaddress.ip_interface("2001:db8::1/64"),
    "ZoneInfo": ZoneInfo("Europe/Berlin"),
    "URL": pydantic.AnyUrl("https://Example.com"),
    "URL with a path": pydantic.HttpUrl("https://bücher.example:443/a b?q=1#top"),
    "DSN": pydantic.MongoDsn("mongodb://a.example,b.example:27018/shop"),
    "NameEmail": pydantic.NameEmail("Zoe", "zoe@example.com"),
    **{
        f"dict keyed by {name}": {key: 1, "other": 2}
        for name, key in {
            "int": 7,
            "float": 0.1,
            "None": None,
            "bool": True,
            "tuple": (1, "a", Colour.RED),
            "UUID": ID,
            "ObjectId": OBJECT_ID,
            "Decimal": Decimal("19.90"),
            "date": TIME.date(),
            "datetime": TIME,
            "Enum": Colour.RED,
            "StrEnum": Currency.EUR,
            "IntEnum": Size.LARGE,
            "Flag": Right.READ | Right.WRITE,
            "str and Enum": Mixed.PAID,
            "dataclass": Account(7),
            "model": Holder(item=7),
            "secret": pydantic.SecretStr("hunter2"),
        }.items()
    },
    "dict with 7 and '7'": {7: "a", "7": "b"},
}
_CONTAINERS = {
    "empty list": [],
    "list": [1, "a", None, [Decimal("1.50")]],
    "tuple": ("tenant", 7, ID),
    "nested tuple": ("Zoë", (b"\xff", TIME.date()), Colour.RED),
    "NamedTuple": Point(1, 2),
    "deque": deque([1, 2]),
    "set": {"b", "a", 3},
    "frozenset": frozenset({Decimal("1.50"), Account(7)}),
    "empty dict": {},
    "dict": {"b": 1.0, "a": {"at": TIME.replace(microsecond=7)}},
    "documents": [{"_id": OBJECT_ID, "n": 1}, {"n": 2}, {"_id": "own", "n": 3}],
    "OrderedDict": OrderedDict(b=1, a=2),
    "defaultdict": defaultdict(list, a=[1]),
    "Counter": Counter("aab"),
    "ChainMap": ChainMap({"a": 1}, {"a": 2, "b": 3}),
    "UserDict": UserDict(a=1),
    "mapping proxy": MappingProxyType({"a": 1}),
    "form with a repeated field": MultiDict([("a", "1"), ("a", "2"), ("b", "3")]),
}
_MODELS = {
    "model": Order(cents=500, note="gift"),
    "model with a default": Order(cents=500),
    "model with its default passed": Order(cents=500, note=""),
    "model without a required field": Order.model_construct(note="gift"),
    "nested models": Invoice(order=Order(cents=1), lines=[Order(cents=2)], total="3.10"),
    "model with extra items": Open(amount=500, cents="extra", more=1),
    "generic model": Box[int](item=1),
    "RootModel": pydantic.RootModel[list[int]]([1, 2]),
    "SecretStr": pydantic.SecretStr("hunter2"),
    "SecretBytes": pydantic.SecretBytes(b"hunter2"),
    "dataclass": Debit(500, "gift", ["a"]),
    "dataclass with defaults": Debit(500),
    "dataclass with slots": Account(7),
    "dataclass with attributes": _with_cached_tax(),
    "Pydantic dataclass": Checked(500),
    **_factory_values(
        {
            "list": list,
            "dict": dict,
            "set": set,
            "frozenset": frozenset,
            "tuple": tuple,
            "deque": deque,
            "OrderedDict": OrderedDict,
            "Counter": Counter,
            "str": str,
            "int": int,
            "float": float,
            "bytes": bytes,
            "Decimal": Decimal,
            "list[int]": list[int],
            "a model": Holder,
            "a UUID": _new_id,
            "a UUID's text": lambda: ID.hex,
            "an ObjectId": lambda: OBJECT_ID,
            "a time": lambda: TIME,
            # Whether a function is constant is read from its bytecode, which each Python changes.
            "lambda of a list": lambda: ["a", "b", "c"],
            "lambda of a dict": lambda: {"a": [1]},
            "lambda of a set": lambda: {1, 2, 3},
            "lambda of a comprehension": lambda: [each * 2 for each in (1, 2)],
            "lambda of an f-string": lambda: f"{1:03}",
            "lambda of a builtin": lambda: frozenset({1, 2}),
            "lambda of a generator": lambda: tuple(each for each in (1, 2)),
            "lambda of a Decimal": lambda: Decimal(0),
        }
    ),
}
# Where these have no form, they are left out of what is stored, and must stay out.
_WITHOUT_FORM = {
    "object": Service(),
    "Ellipsis": ...,
    "bytearray": bytearray(b"abc"),
    "range": range(3),
    "template string": t"order {ID}",
    "sentinel": UNSET,
    "Pydantic's MISSING": MISSING,
    "dataclasses.MISSING": dataclasses.MISSING,
    "list with a sentinel": [1, UNSET],
    "set with a sentinel": {UNSET},
    "dict with a sentinel": {"note": UNSET},
    "dict keyed by a sentinel": {UNSET: 1},
    "dict keyed by a model with a sentinel": {Holder(item=UNSET): 1},
    "enum of a sentinel": Absent.NOTE,
    "model that omits a MISSING field": Patch(id=1),
    "model that sets a MISSING field": Patch(id=1, email=None),
    "model with a sentinel": Holder(item=UNSET),
}
_PROTOBUF = {
    "Protobuf Struct": _struct(),
    "Protobuf ListValue": _struct()["tags"],
    "Protobuf map": _struct()["buyer"].fields,
    "Protobuf message": HttpHeader(key="a", value="b"),
    "Protobuf Duration": Duration(seconds=30),
    "Protobuf list": HttpRequest(headers=[HttpHeader(key="a")]).headers,
    "model with a Protobuf message": Holder(item=Duration(seconds=30)),
}
# The modules that define these can move, so nothing that is stored may depend on them.
_OWN = {
    "saferetry's Status": saferetry.Status(live=True, ready=False, problems=("starting",)),
    "saferetry's Failure": saferetry.Failure("pay", "k", {"cents": 5}, None, 2),
    "saferetry's Failure with an error": saferetry.Failure("pay", "k", {}, KeyReusedError("k"), 2),
    "saferetry's Message": saferetry.Message(Message("orders", 2, 7, b"k", b"5"), 5),
    "saferetry's class": saferetry.Status,
    "saferetry's key function": saferetry.header("event-id"),
    "saferetry's PublishedMessage": PublishedMessage("id", "orders", None, b"5", []),
}

VALUES = _PLAIN | _BSON | _PRINTED | _CONTAINERS | _MODELS | _WITHOUT_FORM | _PROTOBUF | _OWN
if frozendict := getattr(builtins, "frozendict", None):  # Python 3.15
    VALUES |= {
        "frozendict": frozendict(b=1.0, a=[Decimal("1.50")]),
        "frozendict with an _id": frozendict(_id=OBJECT_ID, n=1),
        "frozendict in a set": {frozendict(a=1)},
        "dict keyed by a frozendict": {frozendict(a=1): 1},
        **_factory_values(
            {"frozendict": frozendict, "lambda of a frozendict": lambda: frozendict(a=1)}
        ),
    }
