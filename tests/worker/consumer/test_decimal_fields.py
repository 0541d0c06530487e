"""Only the numbers that can become a `Decimal` are examined for digits that a float would lose."""

import datetime as dt
import enum
import json
from dataclasses import dataclass
from decimal import Decimal
from random import Random
from typing import Annotated, Any, Literal, NamedTuple

import pydantic
import pytest
from pydantic import AfterValidator, AliasChoices, AliasPath, BaseModel, BeforeValidator, Field
from typing_extensions import TypeAliasType, TypedDict

from saferetry._values import decimals
from saferetry._values.json_reader import JsonReader

LARGE = "99999999999999.99"
NUMBERS = list(map(Random(1).uniform, range(100), [99] * 100, strict=True))
# As C prints them, so that each would lose a digit or two.
ROUTE = f"[{','.join(f'{number:.17g}' for number in NUMBERS)}]"


class Price(BaseModel):
    amount: Decimal


@dataclass
class PriceData:
    amount: Decimal


class PriceDict(TypedDict):
    amount: Decimal


class Tree(BaseModel):
    amount: Decimal | None = None
    children: list["Tree"] = []


class Card(Price):
    kind: Literal["card"]


class Cash(BaseModel):
    kind: Literal["cash"]


class Pair(NamedTuple):
    amount: Decimal
    currency: str


class Extras(BaseModel, extra="allow"):
    __pydantic_extra__: dict[str, Decimal]


class State(enum.Enum):
    OPEN = "open"


Nested = TypeAliasType("Nested", "Decimal | list[Nested]")

# A field's annotation, and its JSON with a place for the number.
FIELDS = [
    (Decimal, "%s"),
    (Decimal | None, "\n  %s"),
    (Annotated[Decimal, Field(gt=0), AfterValidator(abs)], "%s"),
    (Annotated[Decimal, BeforeValidator(lambda given: given["net"])], '{"net": %s}'),
    (list[Decimal], "[1.5, %s]"),
    (dict[str, Decimal], r'{"a\"}]": 1.5, "b": %s}'),
    (Pair, '[%s, "EUR"]'),
    (Extras, '{"tip": %s}'),
    (Price, '{"amount" : %s}'),
    (PriceData, '{"amount": %s}'),
    (PriceDict, '{"amount": %s}'),
    (dict[str, list[Price]], '{"a": [{"amount": "1"}, {"amount": %s}]}'),
    (Tree, '{"children": [{"children": [{"amount": %s}]}]}'),
    (Annotated[Card | Cash, Field(discriminator="kind")], '{"kind": "card", "amount": %s}'),
]
DEEP_FIELDS = [
    (list[list[Decimal]], "[[], [%s]]"),
    (Nested, "[[1], [[%s]]]"),
    (Price, r'{"\u0061mount": %s}'),
]


class Journey(BaseModel):
    rider: Annotated[str, AfterValidator(str.strip)] = ""
    receipt: pydantic.HttpUrl | None = None
    state: State = State.OPEN
    began: dt.datetime | None = None
    route: list[float]

    @pydantic.model_validator(mode="after")
    def check(self):
        assert self.route
        return self


def read_trip(annotation, fare, base=Journey):
    trip = pydantic.create_model("Trip", __base__=base, fare=annotation)
    return JsonReader(trip).read(f'{{"route": {ROUTE}, "fare": {fare}}}'.encode())


@pytest.mark.parametrize(("annotation", "fare"), FIELDS)
def test_the_floats_beside_a_decimal_are_not_examined(annotation, fare, monkeypatch):
    examined = []
    select = decimals._without_shortest_floats

    def record(texts):
        examined.extend(texts)
        return select(texts)

    monkeypatch.setattr(decimals, "_without_shortest_floats", record)
    read_trip(annotation, fare % "0.30000000000000004")
    assert examined == [b"0.30000000000000004"]


@pytest.mark.parametrize(("annotation", "fare"), FIELDS + DEEP_FIELDS)
def test_a_decimal_keeps_its_digits_beside_floats(annotation, fare):
    trip = read_trip(annotation, fare % LARGE)
    assert f"Decimal('{LARGE}')" in repr(trip.fare)
    assert trip.route == json.loads(ROUTE)


@pytest.mark.parametrize(
    ("alias", "payload"),
    [
        ("net-amount", '{"net-amount": %s}'),
        ("net-amount", r'{"net\u002damount": %s}'),
        ("net", '{"amount": %s}'),
        ("größe", r'{"gr\u00f6\u00dfe": %s}'),
        ("a/b", r'{"a\/b": %s}'),
        (AliasChoices("net", "gross"), '{"gross": %s}'),
        (AliasPath("sums", 1), '{"sums": [0, %s]}'),
        (AliasChoices("net", AliasPath("sums", "net", 0)), '{"sums": {"net": [%s]}}'),
    ],
)
def test_a_decimal_keeps_its_digits_under_an_alias(alias, payload):
    class Aliased(BaseModel, populate_by_name=True):
        amount: Decimal = Field(validation_alias=alias)

    assert JsonReader(Aliased).read((payload % LARGE).encode()).amount == Decimal(LARGE)


class Loose(BaseModel):
    raw: Any = None
    amount: Decimal = Decimal(0)


class MovedBefore(Loose):
    @pydantic.model_validator(mode="before")
    @classmethod
    def move(cls, data):
        return {"amount": data["raw"]}


class MovedAfter(Loose):
    @pydantic.model_validator(mode="after")
    def move(self):
        self.amount = Decimal(str(self.raw))
        return self


class MovedFromExtras(BaseModel, extra="allow"):
    amount: Decimal = Decimal(0)

    def model_post_init(self, _context):
        self.amount = Decimal(str(self.raw))


class MovedInPostInit(Loose):
    def model_post_init(self, _context):
        self.amount = Decimal(str(self.raw))


class MovedInInit(Loose):
    def __init__(self, raw):
        super().__init__(amount=raw)


@dataclass
class MovedInDataclass:
    raw: Any
    amount: Decimal = Decimal(0)

    def __post_init__(self):
        self.amount = Decimal(str(self.raw))


class MovedByFactory(Loose):
    amount: Decimal = Field(default_factory=lambda data: Decimal(str(data["raw"])))


class MovedByFieldValidator(Loose):
    amount: Decimal = Field(Decimal(0), validate_default=True)

    @pydantic.field_validator("amount")
    @classmethod
    def move(cls, _amount, info):
        return Decimal(str(info.data["raw"]))


class Converted(Loose):
    raw: Annotated[Any, AfterValidator(lambda raw: Decimal(str(raw)))]


class Coerced(Loose, coerce_numbers_to_str=True):
    raw: str


class CoercedField(Loose):
    raw: str = Field(coerce_numbers_to_str=True)


@pytest.mark.parametrize("shape", ["alone", "nested", "defined once"])
@pytest.mark.parametrize(
    ("kind", "name"),
    [
        (MovedBefore, "amount"),
        (MovedAfter, "amount"),
        (MovedFromExtras, "amount"),
        (MovedInPostInit, "amount"),
        (MovedInInit, "amount"),
        (MovedInDataclass, "amount"),
        (MovedByFactory, "amount"),
        (MovedByFieldValidator, "amount"),
        (Converted, "raw"),
        (Coerced, "raw"),
        (CoercedField, "raw"),
    ],
)
def test_the_users_code_gets_the_digits_of_another_field(kind, name, shape):
    payload = f'{{"raw": {LARGE}}}'
    if shape == "alone":
        value = JsonReader(kind).read(payload.encode())
    elif shape == "nested":
        value = read_trip(kind, payload, BaseModel).fare
    else:
        (value,) = read_trip(list[kind] | dict[str, kind], f"[{payload}]", BaseModel).fare
    assert str(getattr(value, name)) == LARGE
