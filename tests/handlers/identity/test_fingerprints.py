"""Argument fingerprints, which detect an idempotency key that is reused for different work."""

import datetime as dt
import threading
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import pytest

from saferetry.errors import KeyReusedError
from tests.support.driving import done

DAY = dt.date(2024, 2, 29)


ARGUMENT_PAIRS: list[tuple[dict[str, Any], dict[str, Any], bool]] = [
    ({"x": {"a": 1, "b": 2}}, {"x": {"b": 2, "a": 1}}, True),
    ({"x": (1, Decimal("1.10"), DAY)}, {"x": [1, Decimal("1.10"), DAY]}, True),
    ({"x": 1, "z": 0}, {"x": 1, "y": 2, "z": 0}, True),  # 2 is y's default
    ({"x": 1}, {"x": 2}, False),
    ({"x": 1}, {"x": 1, "y": 3}, False),
    ({"x": 1}, {"x": 1, "z": 0}, False),
    ({"x": [1, 2]}, {"x": [2, 1]}, False),
]


@pytest.mark.parametrize(("first", "second", "is_same"), ARGUMENT_PAIRS, ids=repr)
async def test_key_reused_with_different_arguments_is_refused(service, first, second, is_same):
    @service.once()
    async def handle(key: str, x: object, y: int = 2, **more: object) -> None:
        await done(service.db.c.insert_one({}))

    await done(handle("k", **first))
    if is_same:
        await done(handle("k", **second))
    else:
        with pytest.raises(KeyReusedError):
            await done(handle("k", **second))
    assert service.runs == 1


@pytest.mark.parametrize("key", ["customer", lambda customer, amount: "constant"])
async def test_fingerprint_depends_on_values_not_on_how_they_are_passed(service, key):
    @service.once(key)
    async def handle(customer: int, amount: int) -> None:
        await service.insert(amount)

    await done(handle(7, 1))
    await done(handle(amount=1, customer=7))
    with pytest.raises(KeyReusedError, match="same="):
        await done(handle(customer=7, amount=2))
    assert service.stored() == [1]


async def test_same_option_selects_the_arguments_to_compare(service):
    @service.once(same=("amount",))
    async def handle(key: str, amount: int, request: object) -> None:
        await done(service.db.c.insert_one({}))

    await done(handle("k", 1, object()))
    await done(handle("k", 1, threading.Lock()))
    with pytest.raises(KeyReusedError):
        await done(handle("k", 2, object()))


async def test_database_and_collection_arguments_are_compared_by_name(service):
    @service.once()
    async def handle(key, database, collection):
        await done(collection.insert_one({"_id": key}))

    for _ in range(2):
        await done(handle("k", service.db, service.db.c))
    with pytest.raises(KeyReusedError):
        await done(handle("k", service.db, service.db.other))
    assert service.stored() == ["k"]


class Array(list):
    __hash__ = None

    def __eq__(self, other):
        raise ValueError("the truth value of an array is ambiguous")


@dataclass
class Sample:
    values: Any = None


@pytest.mark.parametrize("wrap", [lambda array: array, Sample], ids=["argument", "field"])
async def test_value_that_cannot_be_compared_with_its_default_counts(service, wrap):
    @service.once()
    async def handle(key, values=None):
        return service.runs

    assert [await done(handle("k", wrap(Array([1])))) for _ in range(2)] == [1, 1]
    with pytest.raises(KeyReusedError):
        await done(handle("k", wrap(Array([2]))))
