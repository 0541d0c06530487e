"""A path in a topic's `key=` is refused at the definition if its value can never be a key."""

import datetime as dt
import json
import re
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated, Literal, TypedDict

import pytest
from pydantic import (
    AfterValidator,
    AwareDatetime,
    BaseModel,
    BeforeValidator,
    Field,
    PlainValidator,
    WrapValidator,
    create_model,
    field_validator,
    model_validator,
)
from pydantic_core import MISSING

from saferetry import App
from saferetry.errors import ConfigurationError
from saferetry.testing import MockClient, feed

KEY = ("e.sensor", "e.at")
NOON = "2026-03-01T12:00:00Z"

type Moment = dt.datetime
type MomentAsText = Annotated[dt.datetime, AfterValidator(str)]


def reading(kind):
    return create_model("Reading", sensor=str, at=kind)


def define(takes, key=KEY, **options):
    """Return an app, and the list in which its handler collects the values."""
    app, seen = App("sensors", MockClient("mongodb://localhost/sensors")), []

    @app.topic("readings", key=key, same=(), dead_letters="dead", **options)
    def on_reading(e: takes):
        seen.append(e)

    return app, seen


@pytest.mark.parametrize(
    ("kind", "name", "sent"),
    [
        (dt.datetime, "datetime", NOON),
        (AwareDatetime, "datetime", NOON),
        (Moment | None, "datetime", NOON),
        (dt.datetime | MISSING, "datetime", NOON),
        (Annotated[dt.datetime, BeforeValidator(str.strip)], "datetime", NOON),
        (Decimal, "Decimal", "19.90"),
        (Annotated[float, Field(gt=0)], "float", 20),
        (dt.time, "time", "12:00"),
        (dt.timedelta, "timedelta", "PT1H"),
        (bool, "bool", True),
        (list[str], "list", ["a"]),
    ],
    ids=str,
)
def test_type_that_is_no_key_is_refused_and_the_remedy_works(kind, name, sent):
    with pytest.raises(ConfigurationError, match=f"'e.at', but a {name} cannot be a key") as error:
        define(reading(kind))
    remedy = re.search(r"returns (.+) in its place", str(error.value))[1]
    app, seen = define(reading(kind), key=eval(f"lambda e: (e.sensor, {remedy})"))  # noqa: S307
    assert feed(app, "readings", *({"sensor": each, "at": sent} for each in "aab")) == []
    assert [each.sensor for each in seen] == ["a", "b"]


@pytest.mark.parametrize("kind", [dt.datetime, dt.time, dt.timedelta, Decimal, float, bool, list])
def test_remedy_makes_no_key_of_a_missing_value(kind):
    takes = reading(kind | None)
    with pytest.raises(ConfigurationError) as error:
        define(takes)
    remedy = re.search(r"returns (.+) in its place", str(error.value))[1]
    app, seen = define(takes, key=eval(f"lambda e: (e.sensor, {remedy})"))  # noqa: S307
    letters = feed(app, "readings", *[{"sensor": "a", "at": None}] * 2)
    assert (len(letters), seen) == (2, [])


@dataclass
class Plain:
    sensor: str
    at: dt.datetime


class Row(TypedDict):
    sensor: str
    at: dt.datetime


class Tree(BaseModel):
    kind: Literal["tree"]
    sensor: str
    at: dt.datetime
    parent: Tree | None = None

    @field_validator("sensor")
    @classmethod
    def lower(cls, sensor):
        return sensor.lower()


class Leaf(BaseModel):
    kind: Literal["leaf"]
    sensor: str
    at: float


@pytest.mark.parametrize(
    ("takes", "key"),
    [
        (Plain, KEY),
        (Row, KEY),
        (Tree, "e.parent.at"),
        (Plain | Leaf, KEY),
        (Annotated[Tree | Leaf, Field(discriminator="kind")], KEY),
        (float, "e"),
    ],
    ids=["dataclass", "TypedDict", "nested", "union", "tagged union", "whole payload"],
)
def test_each_kind_of_payload_is_examined(takes, key):
    with pytest.raises(ConfigurationError, match="cannot be a key"):
        define(takes, key)


class ByFieldValidator(reading(dt.datetime)):
    @field_validator("at")
    @classmethod
    def as_day(cls, at):
        return at.date()


class ByModelValidator(reading(dt.datetime)):
    @model_validator(mode="after")
    def as_day(self):
        self.at = self.at.date()
        return self


class ByPostInit(reading(dt.datetime)):
    def model_post_init(self, _context):
        self.at = self.at.date()


class ByInit(reading(dt.datetime)):
    def __init__(self, **fields):
        super().__init__(**fields)
        self.at = self.at.date()


@dataclass
class ByDataclass(Plain):
    def __post_init__(self):
        self.at = self.at.date()


@pytest.mark.parametrize(
    ("takes", "options"),
    [
        (ByFieldValidator, {}),
        (ByModelValidator, {}),
        (ByPostInit, {}),
        (ByInit, {}),
        (ByDataclass, {}),
        (reading(MomentAsText), {}),
        (reading(Annotated[dt.datetime, PlainValidator(str)]), {}),
        (reading(Annotated[dt.datetime, WrapValidator(lambda at, parse: str(parse(at)))]), {}),
        (reading(str | dt.datetime), {}),
        (Plain, {"value": ByDataclass}),
        (Plain, {"value": lambda payload: Plain(**json.loads(payload))}),
    ],
)
def test_field_that_may_be_converted_is_a_key(takes, options):
    app, seen = define(takes, **options)
    assert feed(app, "readings", *({"sensor": each, "at": NOON} for each in "aab")) == []
    assert [each.sensor for each in seen] == ["a", "b"]
