"""The guard compares custom values by their class and state, and leaves encoding to the driver."""

import datetime as dt
import itertools
import threading
from array import array
from collections import OrderedDict, deque
from dataclasses import dataclass
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from pathlib import Path
from types import SimpleNamespace
from uuid import UUID
from zoneinfo import ZoneInfo

import bson
import pydantic
import pytest
from bson.codec_options import CodecOptions, TypeRegistry
from pymongo import InsertOne, UpdateOne
from pymongo.errors import BulkWriteError

from saferetry._client.retry.guard.custom_values import without_encoders
from saferetry.errors import RetryRefusedError
from tests.support.driving import done

TEXTS = TypeRegistry(fallback_encoder=str)
SENTINELS = {1: object(), 2: object()}


class Size(Enum):
    SMALL = 1
    LARGE = 2


@dataclass(slots=True)
class Box:
    content: object


class Model(pydantic.BaseModel):
    amount: Decimal


class Rows:
    """It can be read only once, and pickling reads it too."""

    def __init__(self, values):
        self._values = (value for value in values)

    def __iter__(self):
        return self._values

    def __getstate__(self):
        return list(self)


def order_with_line(number):
    order = SimpleNamespace()
    order.lines = [SimpleNamespace(order=order, number=number)]
    return order


KINDS = {
    "Decimal": Decimal,
    "enum": Size,
    "dataclass": Box,
    "array": lambda number: array("d", [number]),
    "model": lambda number: Model(amount=number),
    "fraction": Fraction,
    "path": lambda number: Path(str(number)),
    "keys": lambda number: {number: 0}.keys(),
    "containers": lambda number: deque([OrderedDict({frozenset({number}): ()})]),
    "UUID": lambda number: Box(UUID(int=number)),
    "time": lambda number: Box(dt.datetime(2020, 1, number, tzinfo=ZoneInfo("UTC"))),
    "class": lambda number: type(f"Unit{number}", (SimpleNamespace,), {})(amount=1),
    "sentinel": SENTINELS.get,
    "cycle": order_with_line,
}


async def fail_halfway(orders, *unsent):
    requests = [UpdateOne({"_id": 0}, {"$inc": {field: 1}}) for field in ("n", "state")]
    with pytest.raises(BulkWriteError):
        await done(orders.bulk_write([*requests, *unsent]))


def digest_of(value):
    codec = without_encoders(CodecOptions(type_registry=TEXTS))
    return bson.encode({"v": value}, codec_options=codec)


async def test_rest_of_a_failed_bulk_write_is_stored_whole(store):
    orders = store.orders(type_registry=TypeRegistry(fallback_encoder=list))
    rest = InsertOne({"_id": 9, "v": Rows("ab")})
    await fail_halfway(orders, rest)
    await done(orders.bulk_write([rest]))
    assert store.direct.find_one(9)["v"] == ["a", "b"]


async def test_encoders_run_in_the_drivers_order_after_a_failure(store):
    stored = []
    for connect in (store.plain_orders, store.orders):
        numbers = itertools.count()
        orders = connect(type_registry=TypeRegistry(fallback_encoder=lambda box: next(box.content)))
        await fail_halfway(orders, InsertOne({"v": Box(numbers)}))
        await done(orders.insert_many([{"_id": 9, "v": [Box(numbers), Box(numbers)]}]))
        stored.append(store.direct.find_one_and_delete({"_id": 9})["v"])
    assert stored == [[0, 1], [0, 1]]


async def test_rebuilt_repeat_is_refused_and_a_refilled_object_is_sent(store):
    def build():
        return [make(1) for make in KINDS.values()]

    orders = store.orders(type_registry=TEXTS)
    box = Box(build())
    await fail_halfway(orders, UpdateOne({"_id": 2}, {"$set": {"v": box}}))
    with pytest.raises(RetryRefusedError):
        await fail_halfway(orders, UpdateOne({"_id": 2}, {"$set": {"v": Box(build())}}))
    box.content[0] += 1
    await fail_halfway(orders, UpdateOne({"_id": 2}, {"$set": {"v": box}}))
    assert store.direct.find_one(0)["n"] == 2


@pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)
def test_value_equals_only_one_of_the_same_class_and_state(make):
    assert digest_of(make(1)) == digest_of(make(1)) != digest_of(make(2))


@pytest.mark.parametrize(
    "content",
    [threading.Lock(), iter("ab"), lambda: 1, [[] for _ in range(10_000)]],
    ids=["lock", "iterator", "anonymous function", "too large"],
)
def test_unreadable_value_equals_nothing(content):
    box = Box(content)
    assert digest_of(box) != digest_of(box)
