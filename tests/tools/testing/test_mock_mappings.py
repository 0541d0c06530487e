"""The mock takes any mapping for a document, as BSON does."""

from types import MappingProxyType

import pytest
from pymongo import DeleteOne, InsertOne, UpdateOne
from pymongo.errors import DuplicateKeyError

from tests.support.driving import done
from tests.support.frozen import frozendict


@pytest.fixture(params=[pytest.param(frozendict, marks=pytest.mark.python_3_15), MappingProxyType])
def frozen(request):
    """A function that makes each dict in a value a mapping of another class."""

    def freeze(value):
        if isinstance(value, dict):
            return request.param({name: freeze(item) for name, item in value.items()})
        return list(map(freeze, value)) if isinstance(value, list) else value

    return freeze


async def test_filters_projections_and_pipelines(shop, frozen):
    orders = shop.db.orders
    await done(orders.insert_many([{"_id": n, "n": n, "at": frozen({"x": n})} for n in (0, 1)]))
    positive = frozen({"n": {"$gt": 0}})
    assert await done(orders.count_documents({**positive})) == 1
    assert await done(orders.distinct("at.x", positive)) == [1]
    found = await done(orders.find_one(frozen({"$or": [{"at.x": 1}]}), frozen({"_id": 0, "n": 0})))
    assert repr(found) == repr({"at": {"x": 1}})
    total = {"$group": {"_id": None, "n": {"$sum": {"$add": ["$n", 1]}}}}
    cursor = await done(orders.aggregate(frozen([{"$match": positive}, total])))
    assert await done(cursor.to_list()) == [{"_id": None, "n": 2}]


async def test_updates(shop, frozen):
    orders = shop.db.orders
    one = frozen({"_id": {"$eq": 1}})
    await done(orders.insert_one({"_id": 1, "lines": []}))
    await done(
        orders.update_one(one, frozen({"$push": {"lines": {"$each": [{"n": 1}, {"n": 2}]}}}))
    )
    second = frozen({"lines": {"$elemMatch": {"n": {"$gt": 1}}}})
    await done(orders.update_many(second, frozen({"$inc": {"lines.$.n": 1}})))
    await done(orders.find_one_and_update(second, frozen({"$inc": {"lines.$.n": 1}})))
    requests = [
        InsertOne({"_id": 2}),
        UpdateOne(one, frozen({"$pull": {"lines": {"n": {"$lt": 2}}}})),
        DeleteOne(frozen({"_id": {"$gt": 1}})),
    ]
    await done(orders.bulk_write(requests))
    assert await done(orders.find().to_list()) == [{"_id": 1, "lines": [{"n": 4}]}]


async def test_a_compound_id(shop, frozen):
    orders = shop.db.orders
    by_id = {"_id": frozen({"shop": 1, "order": 7})}
    await done(orders.insert_one({**by_id}))
    with pytest.raises(DuplicateKeyError):
        await done(orders.insert_one({"_id": {"shop": 1, "order": 7}}))
    await done(orders.replace_one(by_id, frozen({"n": 1})))
    assert (await done(orders.find_one_and_delete(by_id)))["n"] == 1
    await done(orders.update_one(by_id, frozen({"$inc": {"n": 1}}), upsert=True))
    assert (await done(orders.delete_one(by_id))).deleted_count == 1
