"""Seeded properties of results and arguments, over generated types and a real server."""

import dataclasses
import datetime as dt
import enum
from decimal import Decimal
from itertools import count
from typing import NamedTuple
from uuid import UUID

import pytest
from bson import ObjectId
from hypothesis import HealthCheck, given, seed, settings
from hypothesis import strategies as st
from pydantic import BaseModel, Field, SecretStr, create_model

from saferetry.errors import KeyReusedError
from tests.support.service import sync_only

pytestmark = [
    sync_only,
    pytest.mark.slow,  # makes hundreds of calls
]
many_examples = settings(
    max_examples=150, deadline=None, database=None, suppress_health_check=list(HealthCheck)
)

Colour = enum.Enum("Colour", "RED GREEN")
OFFSETS = st.integers(-12, 12).map(lambda hours: dt.timezone(dt.timedelta(hours=hours)))
EPOCH = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)


class Kind(NamedTuple):
    annotation: object
    values: st.SearchStrategy


def moments(unit):
    return st.builds(
        lambda n, zone: (EPOCH + n * unit).astimezone(zone), st.integers(0, 2**42), OFFSETS
    )


KEYS = [
    Kind(int, st.integers()),
    Kind(str, st.text("ab$._é")),
    Kind(UUID, st.uuids()),
    Kind(dt.date, st.dates()),
    Kind(Colour, st.sampled_from(Colour)),
]
LEAVES = [
    *KEYS,
    Kind(bool, st.booleans()),
    Kind(str, st.text()),
    Kind(bytes, st.binary()),
    Kind(float, st.floats(allow_nan=False)),
    Kind(Decimal, st.decimals(allow_nan=False, allow_infinity=False)),
    Kind(dt.time, st.times()),
    Kind(dt.timedelta, st.timedeltas()),
    Kind(ObjectId, st.binary(min_size=12, max_size=12).map(ObjectId)),
    Kind(SecretStr, st.text().map(SecretStr)),
]


@st.composite
def containers(draw, kinds):
    first = draw(kinds)
    second = draw(kinds)
    key = draw(st.sampled_from(KEYS))
    fields = [("first", first.annotation), ("second", second.annotation)]
    match draw(st.sampled_from(["model", "dataclass", "tuple", "list", "dict", "set", "optional"])):
        case "list":
            return Kind(list[first.annotation], st.lists(first.values, max_size=3))
        case "dict":
            values = st.dictionaries(key.values, first.values, max_size=3)
            return Kind(dict[key.annotation, first.annotation], values)
        case "set":
            return Kind(set[key.annotation], st.sets(key.values, max_size=3))
        case "optional":
            return Kind(first.annotation | None, first.values | st.none())
        case "tuple":
            record = NamedTuple("Pair", fields)
        case "dataclass":
            record = dataclasses.make_dataclass("Pair", fields)
        case _:
            record = create_model(
                "Pair",
                __config__={"arbitrary_types_allowed": True},
                first=(first.annotation, ...),
                second=(second.annotation, Field(exclude=draw(st.booleans()))),
            )
    return Kind(record, st.builds(record, first=first.values, second=second.values))


def kinds(time_unit):
    leaves = st.sampled_from([*LEAVES, Kind(dt.datetime, moments(time_unit))])
    return st.recursive(leaves, containers, max_leaves=8)


def map_leaves(value, change):
    """Rebuild a value with changed leaves, and its dicts in reverse order."""
    if isinstance(value, dict):
        return {key: map_leaves(value[key], change) for key in reversed(value)}
    if isinstance(value, list):
        return [map_leaves(item, change) for item in value]
    if isinstance(value, BaseModel | tuple) or dataclasses.is_dataclass(value):
        build = getattr(value, "model_construct", type(value))
        return build(first=map_leaves(value.first, change), second=map_leaves(value.second, change))
    return change(value)


def respell(leaf):
    if isinstance(leaf, Decimal):
        sign, digits, exponent = leaf.as_tuple()
        return Decimal((sign, (*digits, 0), exponent - 1))
    if isinstance(leaf, dt.datetime):
        return leaf.astimezone(dt.UTC)
    return frozenset(leaf) if isinstance(leaf, set) else leaf


def nudge(leaf):
    """Return a different value that is close to this one."""
    match leaf:
        case Decimal():
            sign, digits, exponent = leaf.as_tuple()
            return Decimal((sign, (*digits, 1), exponent - 1))
        case SecretStr():
            return SecretStr(leaf.get_secret_value() + " ")
        case dt.datetime():
            return leaf + dt.timedelta(milliseconds=1)
        case int():
            return leaf + 1
        case set():
            return leaf | {None}
        case str():
            return leaf + " "
        case _:
            return str(leaf)


def describe(leaf):
    return type(leaf), leaf if isinstance(leaf, set) else str(leaf)


async def test_results_keep_their_values_and_types(service):
    keys = count()

    @seed(1)
    @many_examples
    @given(kinds(dt.timedelta(microseconds=1)), st.data())
    def check(kind, data):
        value = data.draw(kind.values)
        results = [(value,)]

        @service.app.once(key="key")
        def handle(key) -> tuple[kind.annotation]:
            return results.pop()

        key = next(keys)
        for (returned,) in (handle(key), handle(key)):
            assert returned == value
            assert map_leaves(returned, describe) == map_leaves(value, describe)

    check()


async def test_equal_arguments_match_and_different_ones_do_not(service):
    keys = count()

    @service.app.once(key="key")
    def handle(key, value):
        return ObjectId()

    @seed(2)
    @many_examples
    @given(kinds(dt.timedelta(milliseconds=1)), st.data())
    def check(kind, data):
        value = data.draw(kind.values)
        key = next(keys)
        assert handle(key, value) == handle(key, map_leaves(value, respell))

        leaves = []
        map_leaves(value, leaves.append)
        countdown = count(data.draw(st.sampled_from(range(len(leaves) or 1))), -1)
        neighbour = map_leaves(value, lambda leaf: leaf if next(countdown) else nudge(leaf))
        for other in (neighbour, data.draw(kind.values)):
            if other != value:
                with pytest.raises(KeyReusedError):
                    handle(key, other)

    check()
