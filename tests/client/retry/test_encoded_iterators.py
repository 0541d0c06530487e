"""The guard compares a write with failed ones without using up an iterator that it contains."""

import io
from types import GeneratorType

import pytest
from bson.codec_options import TypeEncoder, TypeRegistry
from pymongo import InsertOne, UpdateOne
from pymongo.errors import AutoReconnect, BulkWriteError

from saferetry.errors import RetryRefusedError
from tests.support.driving import done


class GeneratorEncoder(TypeEncoder):
    python_type = GeneratorType

    def transform_python(self, value):
        return list(value)


class TextEncoder(GeneratorEncoder):
    python_type = io.StringIO


REGISTRIES = {
    "fallback": TypeRegistry(fallback_encoder=list),
    "encoder": TypeRegistry([GeneratorEncoder(), TextEncoder()]),
}


@pytest.fixture(params=REGISTRIES)
def registry(request):
    return REGISTRIES[request.param]


def generated(values):
    yield from values


async def tag_and_fail(store, orders, tags):
    """Send a bulk write whose first statement stores the tags, and whose second is rejected."""
    store.direct.update_one({"_id": 1}, {"$set": {"n": "text"}})
    requests = [
        UpdateOne({"_id": 0}, {"$inc": {"n": 1}, "$set": {"tags": tags}}),
        UpdateOne({"_id": 1}, {"$inc": {"n": 1}}),
    ]
    with pytest.raises(BulkWriteError):
        await done(orders.bulk_write(requests))


@pytest.mark.parametrize("kind", [generated, io.StringIO])
async def test_write_after_failures_stores_its_whole_iterator(store, registry, kind):
    orders = store.orders(type_registry=registry)
    for tag in "abc":
        await tag_and_fail(store, orders, kind(tag))
        assert store.direct.find_one({"_id": 0})["tags"] == [tag]


async def test_other_custom_values_are_compared_by_their_state(store):
    orders = store.orders(type_registry=REGISTRIES["fallback"])
    await tag_and_fail(store, orders, {"a"})
    with pytest.raises(RetryRefusedError):
        await tag_and_fail(store, orders, {"a"})
    await tag_and_fail(store, orders, {"b"})
    assert store.direct.find_one({"_id": 0})["tags"] == ["b"]


async def test_delete_after_an_abandoned_write_keeps_its_whole_filter(store, registry):
    orders = store.orders(type_registry=registry)
    store.lose_replies("update")
    with pytest.raises(AutoReconnect):
        await done(orders.update_many({}, {"$set": {"state": "seen"}}))
    await done(orders.delete_many({"_id": {"$nin": generated([0, 1])}}))
    assert store.values("_id") == [0, 1]


async def test_failed_write_leaves_the_iterator_of_an_unsent_statement(store, registry):
    orders = store.orders(type_registry=registry)
    requests = [
        UpdateOne({"_id": 0}, {"$inc": {"n": 1}}),
        UpdateOne({"_id": 1}, {"$inc": {"state": 1}}),
        InsertOne({"_id": 9, "tags": generated("ab")}),
    ]
    with pytest.raises(BulkWriteError):
        await done(orders.bulk_write(requests))
    await done(orders.bulk_write(requests[2:]))
    assert store.direct.find_one({"_id": 9})["tags"] == ["a", "b"]
