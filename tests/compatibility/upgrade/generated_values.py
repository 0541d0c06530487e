"""Draws nested models, dataclasses, containers and scalars, and the classes for them.

The same seed gives the same values in any process with the same PYTHONHASHSEED. Classes are made
at run time, and different ones have the same name.
"""

import copy
import dataclasses
import datetime as dt
import enum
import ipaddress
import threading
from collections import OrderedDict, defaultdict, deque, namedtuple
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from fractions import Fraction
from functools import cached_property
from pathlib import PurePosixPath
from random import Random
from types import MappingProxyType, SimpleNamespace
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
from bson import SON, Binary, Decimal128, Int64, ObjectId

NAMES = ("a", "b", "id", "items", "key", "value", "total", "Z", "é")
KEYS = (*NAMES, "_id", "$set", "a.b", "", "1", "10", "2", "envelope", 'q"\\', "\U0001f600")
TEXTS = ("", "text", "é\U0001f600", "1", "5f" * 12, "$x")
DECIMALS = ("0", "-0.00", "20.0", "20.00", "0.5", "19.99", "0.15", "1E+3", "1E+30", "2.5E-9", "NaN")
FLOATS = (0.0, -0.0, 1.0, 0.1, 2.5, 1e19, -(2.0**63), float("inf"), float("nan"))
INTEGERS = (0, 1, -1, 7, 2**31, -(2**31) - 1, 2**63 - 1, -(2**63))
ZONES = (None, dt.UTC, dt.timezone(dt.timedelta(hours=2)), ZoneInfo("Europe/Paris"))
Pair = namedtuple("Pair", "left right")


class Color(enum.Enum):
    RED = "red"
    PAIR = (1, Decimal("1.50"))


class Level(enum.IntEnum):
    LOW = 1


class Text(str):
    __slots__ = ()


class Table(dict):
    pass


class Service:
    """Cannot be compared, stored or copied."""

    def __init__(self):
        self.lock = threading.Lock()


class Kind(NamedTuple):
    """An annotation, and a function that draws its values."""

    annotation: Any
    draw: Callable[[], Any]


def can_be_default(value):
    """A dataclass needs a hashable class, and Pydantic copies a value whose hash fails."""
    if type(value).__hash__ is None:
        return False
    for use in (hash, copy.deepcopy):
        with suppress(TypeError, AttributeError):  # an unsuitable member, or a deleted field
            use(value)
            return True
    return False


class Values:
    """The source of one case's values.

    Args:
        seed: decides everything.
        documents: base classes of ODMs, from which some of the models inherit.
    """

    def __init__(self, seed, documents=()):
        self.random = Random(seed)
        self._documents = documents
        self._oddness = self.random.choice((0, 0, 0.03, 0.15))

    def kind(self, depth):
        """Draw a type, whose values are sometimes the same object again."""
        choices = (self._scalar, self._sequence, self._mapping, self.model, self._union)
        weights = (4, 2, 2, 4, 1) if depth else (1, 0, 0, 0, 0)
        [make] = self.random.choices(choices, weights)
        annotation, draw = self._odd() if self._chance(self._oddness) else make(depth - 1)
        drawn = []

        def draw_or_repeat():
            if not (drawn and self._chance(0.1)):
                drawn.append(draw())
            return drawn[-1]

        return Kind(annotation, draw_or_repeat)

    def model(self, depth):
        """Draw a Pydantic model or a dataclass."""
        names = self.random.sample(NAMES, self.random.randrange(5))
        fields = {name: self.kind(depth) for name in names}
        make = self.random.choice((self._pydantic_model, self._pydantic_model, self._dataclass))
        return self._root_model(depth) if self._chance(0.05) else make(fields)

    def _chance(self, probability):
        return self.random.random() < probability

    def _one_of(self, annotation, values, convert=lambda value: value):
        return Kind(annotation, lambda: convert(self.random.choice(values)))

    def _object_id(self):
        return ObjectId(self.random.randbytes(12))

    def _uuid(self):
        return UUID(bytes=self.random.randbytes(16))

    def _time(self):
        microsecond = self.random.choice((0, 5000, 123456))
        zone, fold = self.random.choice(ZONES), self.random.randrange(2)
        return dt.datetime(2026, 10, 25, 2, 30, 0, microsecond, zone, fold=fold)

    def _price(self):
        return Decimal(self.random.randrange(-(10**4), 10**4)).scaleb(-self.random.randrange(9))

    def _scalar(self, _depth=0):
        return self.random.choice(
            (
                self._one_of(str, TEXTS),
                self._one_of(int, INTEGERS),
                self._one_of(float, FLOATS),
                self._one_of(bool | None, (True, False, None)),
                self._one_of(bytes, (b"", b"\xff\0")),
                self._one_of(Decimal, DECIMALS, Decimal),
                Kind(Decimal, self._price),
                Kind(dt.datetime, self._time),
                Kind(dt.date, lambda: self._time().date()),
                Kind(UUID, self._uuid),
                Kind(ObjectId, self._object_id),
                self._one_of(Color, tuple(Color)),
                self._rare_scalar(),
            )
        )

    def _rare_scalar(self):
        return self.random.choice(
            (
                self._one_of(Level, tuple(Level)),
                self._one_of(str, TEXTS, Text),
                self._one_of(int, INTEGERS, Int64),
                self._one_of(dt.timedelta, (0, 1.5), dt.timedelta),
                self._one_of(dt.time, (0, 13), dt.time),
                self._one_of(pydantic.SecretStr, TEXTS, pydantic.SecretStr),
                self._one_of(PurePosixPath, ("/a", "b/c"), PurePosixPath),
                self._one_of(ipaddress.IPv4Address, (1, 2), ipaddress.IPv4Address),
                self._one_of(Fraction, ("1/3", "2"), Fraction),
                self._one_of(Any, ("1.50",), Decimal128),
                self._one_of(Any, (b"x",), lambda data: Binary(data, 128)),
            )
        )

    def _odd(self):
        """Draw what is refused somewhere, or needs a copy."""

        def cycle():
            items = []
            items.append({"again": items})
            return items

        def nested(depth):
            value = self._scalar().draw()
            for _ in range(depth):
                value = [value] if self._chance(0.5) else {"a": value}
            return value

        return self.random.choice(
            (
                self._one_of(str, ("\ud800",)),
                self._one_of(int, (2**63, -(10**30))),
                self._one_of(Any, (b"ab",), bytearray),
                self._one_of(Any, (30, 197, 198, 199, 200, 201), nested),
                Kind(Any, lambda: {"a\0": 1}),
                Kind(Any, Service),
                Kind(Any, cycle),
                Kind(Any, lambda: SimpleNamespace(items=[self.model(0).draw()])),
            )
        )

    def _several(self, draw):
        return [draw() for _ in range(self.random.choice((0, 1, 2, 2, 3, 3, 11)))]

    def _sequence(self, depth):
        item = self.kind(depth)
        member = self.random.choice((self._one_of(str, TEXTS), Kind(Decimal, self._price)))
        return self.random.choice(
            (
                *[Kind(list[item.annotation], lambda: self._several(item.draw))] * 4,
                Kind(tuple[item.annotation, ...], lambda: tuple(self._several(item.draw))),
                Kind(deque[item.annotation], lambda: deque(self._several(item.draw))),
                Kind(Any, lambda: Pair(item.draw(), item.draw())),
                Kind(set[member.annotation], lambda: set(self._several(member.draw))),
                Kind(frozenset[member.annotation], lambda: frozenset(self._several(member.draw))),
            )
        )

    def _mapping(self, depth):
        item = self.kind(depth)
        keys = KEYS if self._chance(0.8) else ("1", 1, 2, Level.LOW, Color.RED, Text("a"))
        others = (OrderedDict, SON, Table, lambda pairs: defaultdict(list, pairs), MappingProxyType)
        container = dict if self._chance(0.75) else self.random.choice(others)
        has_ids = self._chance(0.3)

        def draw():
            pairs = dict(self._several(lambda: (self.random.choice(keys), item.draw())))
            if has_ids and self._chance(0.7):
                pairs["_id"] = self._object_id()
            return container(pairs)

        return Kind(dict[str if keys is KEYS else Any, Any if has_ids else item.annotation], draw)

    def _union(self, depth):
        kinds = (self.kind(depth), self.kind(depth))
        annotation = Any if self._chance(0.3) else kinds[0].annotation | kinds[1].annotation
        return Kind(annotation, lambda: self.random.choice(kinds).draw())

    def _default_for(self, kind):
        """Return the options of a field: none, a default, or a factory."""
        default = kind.draw()
        return self.random.choice(
            (
                {},
                {},
                {"default": None},
                {"default": default} if can_be_default(default) else {},
                {"default_factory": kind.draw},
                {"default_factory": self.random.choice((list, dict, lambda: 1, self._uuid))},
            )
        )

    def _arguments(self, fields, options):
        return {
            name: kind.draw()
            for name, kind in fields.items()
            if not options[name] or self._chance(0.5)
        }

    def _pydantic_model(self, fields):
        options = {name: self._default_for(kind) for name, kind in fields.items()}
        config = {
            "arbitrary_types_allowed": True,
            "populate_by_name": True,
            "extra": "allow" if self._chance(0.2) else "ignore",
            "validate_assignment": self._chance(0.2),
            "frozen": self._chance(0.1),
        }
        namespace = {
            "__module__": __name__,
            "__annotations__": {name: kind.annotation for name, kind in fields.items()},
            "model_config": config,
            "cached": cached_property(lambda _: [1]),
        }
        for name in fields:
            alias = f"{name}_alias" if self._chance(0.1) else None
            namespace[name] = pydantic.Field(alias=alias, **options[name])
        if self._chance(0.2):
            namespace["_private"] = pydantic.PrivateAttr(default_factory=self.kind(1).draw)
        if self._chance(0.05):
            namespace["__deepcopy__"] = lambda model, memo: model.model_copy()
        base = pydantic.BaseModel
        if self._documents and self._chance(0.3):
            base = self.random.choice(self._documents)
        cls = type(base)(self.random.choice(("Order", "Item")), (base,), namespace)
        if base is not pydantic.BaseModel:
            cls._document_settings = base.get_settings()  # which Beanie lets no subclass inherit
        extra = self.kind(0)

        def draw():
            arguments = self._arguments(fields, options)
            if self._chance(0.3):
                arguments[self.random.choice(("more", "_id"))] = extra.draw()
            if self._chance(0.03):
                arguments.pop(next(iter(arguments), None), None)
            try:
                return cls(**arguments)
            except pydantic.ValidationError:
                return cls.model_construct(**arguments)

        return Kind(cls, draw)

    def _root_model(self, depth):
        item = self.kind(depth)
        cls = pydantic.RootModel[list[Any]]
        return Kind(cls, lambda: cls(self._several(item.draw)))

    def _dataclass(self, fields):
        options = {name: self._default_for(kind) for name, kind in fields.items()}
        has_slots, is_frozen = self._chance(0.3), self._chance(0.2)
        cls = dataclasses.make_dataclass(
            self.random.choice(("Order", "Item")),
            [
                (name, kind.annotation, dataclasses.field(**options[name]))
                for name, kind in fields.items()
            ],
            namespace={} if has_slots else {"cached": cached_property(lambda _: [1])},
            slots=has_slots,
            frozen=is_frozen,
            kw_only=True,
        )
        if not has_slots and self._chance(0.15):
            cls = pydantic.dataclasses.dataclass(
                cls, config={"arbitrary_types_allowed": True}, frozen=is_frozen, kw_only=True
            )
        extra = self.kind(0)

        def draw():
            arguments = self._arguments(fields, options)
            try:
                value = cls(**arguments)
            except pydantic.ValidationError:
                return None
            if not has_slots and self._chance(0.1):
                vars(value)[self.random.choice(("more", "__hidden", "cached"))] = extra.draw()
            if fields and self._chance(0.03):
                object.__delattr__(value, next(iter(fields)))
            return value

        return Kind(cls, draw)
