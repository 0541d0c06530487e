"""An update of array elements has the server's result on the mock, or raises."""

import copy

import pytest
from pymongo import ReturnDocument, UpdateMany, UpdateOne
from pymongo.errors import OperationFailure

from saferetry import MongoClient
from saferetry.testing import MockClient
from tests.support.driving import done

BINS = [
    {"sku": "a", "n": 1, "tags": ["x"], "size": {"cm": 1}},
    {"sku": "b", "n": 5, "tags": ["x", "y"], "size": {"cm": 2}},
    {"sku": "c", "n": 9, "tags": ["z"], "size": {"cm": 3}},
]
SHELVES = [
    {"_id": 1, "bins": BINS, "marks": [3, 6, 9], "owners": ["ann", "bob"], "rack": {"bins": BINS}},
    {"_id": 2, "bins": BINS[::-1], "marks": [6], "owners": ["bob"], "rack": {"bins": BINS[1:]}},
]
TAKE = {"$inc": {"bins.$.n": -1}}
FILTERS = [
    {"bins.sku": "c"},
    {"bins.sku": {"$eq": "c"}},
    {"bins.sku": {"$in": ["c", "b"]}},
    {"bins.sku": {"$regex": "C", "$options": "i"}},
    {"bins.n": {"$gt": 4}},
    {"bins.size.cm": 3},
    {"bins.tags": "y"},
    {"bins.tags": {"$size": 2}},
    {"bins.tags": {"$elemMatch": {"$eq": "z"}}},
    {"bins": BINS[2]},
    {"bins": {"$elemMatch": {"sku": "c", "n": {"$gte": 1}}}},
    {"bins": {"$all": [{"$elemMatch": {"sku": "c"}}]}},
    {"bins": {"$size": 3}, "bins.sku": "c"},
    {"bins.sku": "c", "bins.n": 9},
    {"bins.sku": "c", "owners": {"$ne": "eve"}},
    {"bins.sku": "c", "bins.n": {"$nin": [0]}},
    {"bins.sku": "c", "bins.lost": {"$exists": False}},
    {"bins.sku": "c", "$or": [{"_id": 1}, {"closed": True}]},
    {"$and": [{"_id": {"$gt": 0}}, {"bins.sku": "c"}]},
    {"owners": "bob"},
    {"bins.sku": "none"},
]
UPDATES = [
    {"$set": {"bins.$": {"sku": "new"}}},
    {"$set": {"bins.$.sku": "new", "bins.$.size.cm": 7, "seen": True}, "$inc": {"bins.$.n": 1}},
    {"$set": {"bins.$.more.deep": 1, "marks.$": 0}},
    {"$set": {"bins.$.tags.0": "new"}},
    {"$set": {"bins.$.tags.$[]": "new"}},
    {"$unset": {"bins.$": ""}},
    {"$unset": {"bins.$.size.cm": ""}},
    {"$min": {"bins.$.n": 2}, "$max": {"marks.$": 7}},
    {"$push": {"bins.$.tags": {"$each": ["p", "q"], "$slice": -3}}},
    {"$addToSet": {"bins.$.tags": "z", "bins.$.others": 1}},
    {"$pull": {"bins.$.tags": "x"}},
    {"$pull": {"bins.$.tags": {"$in": ["y"]}}},
    {"$pullAll": {"bins.$.tags": ["x"]}},
    {"$pop": {"bins.$.tags": 1}},
    {"$inc": {"bins.$[].n": 1, "marks.$[]": 2}},
    {"$max": {"marks.$[]": 7}},
    {"$unset": {"bins.$[].size": ""}},
    {"$pull": {"bins.$[].tags": "x"}},
    {"$set": {"bins.$[].tags.$[]": "new"}},
    {"$pull": {"bins.1.tags": "x"}, "$unset": {"marks.0": ""}},
    {"$addToSet": {"bins.1.tags": "z"}, "$set": {"marks.4": 1, "years.2024": 1}},
]
ACCEPTED = [
    *[(query, TAKE) for query in FILTERS],
    *[({"_id": 1, "bins.sku": "b"}, update) for update in UPDATES],
    ({"marks": 6}, {"$inc": {"marks.$": 1}}),
    ({"marks": {"$elemMatch": {"$gt": 3, "$lt": 9}}}, {"$set": {"marks.$": 0}}),
    ({"rack.bins.sku": "c"}, {"$inc": {"rack.bins.$.n": 1}}),
    ({"bins.1.tags": "y"}, {"$set": {"bins.1.tags.$": "new"}}),
]
REJECTED = [
    ({"_id": 1}, TAKE),
    ({"bins.sku": {"$ne": "none"}}, TAKE),
    ({"bins": {"$size": 3}}, TAKE),
    ({"marks": {"$size": 1}}, {"$set": {"marks.$": 0}}),
    ({"bins": {"$type": "array"}}, TAKE),
    ({"bins.1.sku": "b"}, TAKE),
    ({"marks": [6]}, {"$set": {"marks.$": 0}}),
    ({"_id": 3, "bins.sku": "b"}, TAKE),
    ({"bins.tags": "y"}, {"$set": {"bins.$.tags.$": "new"}}),
    ({"bins.sku": "b"}, TAKE | {"$push": {"bins": {}}}),
    ({"bins.sku": "b"}, TAKE | {"$set": {"bins.1.n": 0}}),
    ({"bins.sku": "b"}, {"$rename": {"bins.$.n": "count"}}),
    ({"_id": 1}, {"$set": {"missing.$[]": 0}}),
]


def stocked(collection):
    collection.delete_many({})
    collection.insert_many(copy.deepcopy(SHELVES))
    return collection


@pytest.fixture
def both(mongod, database_name):
    """Return a collection on the mock, and one on a server."""
    with MongoClient(mongod.uri) as client:
        yield MockClient().shop.shelves, client[database_name].shelves


def test_the_result_is_the_servers(both):
    for query, update in ACCEPTED:
        mocked, real = (
            (stocked(each).update_many(query, update).modified_count, list(each.find()))
            for each in both
        )
        assert mocked == real, (query, update)


def test_what_the_server_rejects_is_rejected(both):
    for query, update in REJECTED:
        for collection in both:
            with pytest.raises(OperationFailure):
                stocked(collection).update_one(query, update, upsert=True)
            assert list(collection.find()) == SHELVES, (query, update)


@pytest.mark.parametrize(
    "query",
    [
        {"bins.sku": "c", "bins.n": {"$gte": 1}},
        {"bins.n": {"$gt": 1, "$lt": 9}},
        {"bins.sku": "c", "owners": "bob"},
        {"$or": [{"bins.sku": "c"}, {"closed": True}]},
    ],
)
def test_a_position_that_depends_on_the_query_plan_is_refused(query):
    shelves = stocked(MockClient().shop.shelves)
    with pytest.raises(NotImplementedError, match=r"one \$elemMatch"):
        shelves.update_one(query, TAKE)
    assert list(shelves.find()) == SHELVES


def test_array_filters_and_positional_projections_are_refused():
    shelves = stocked(MockClient().shop.shelves)
    update, filters = {"$pull": {"bins.$[bin].tags": "x"}}, [{"bin.sku": "b"}]
    with pytest.raises(NotImplementedError):
        shelves.find_one_and_update({}, update, array_filters=filters)
    with pytest.raises(NotImplementedError):
        shelves.bulk_write([UpdateOne({}, update, array_filters=filters)])
    with pytest.raises(NotImplementedError):
        shelves.find_one({"bins.sku": "b"}, {"bins.$": 1})


async def test_each_method_finds_the_element_and_is_rolled_back(in_memory, on_server, admin):
    query, last = {"bins.sku": "c"}, [("_id", -1)]
    sort = dict(last) if admin.server_info()["versionArray"] >= [8] else None  # new in 8.0

    async def outcome_in(shop):
        shelves = shop.db.shelves
        await done(shelves.insert_many(copy.deepcopy(SHELVES)))

        @shop.once()
        async def take(key):
            await done(shelves.update_one(query, TAKE))
            await done(shelves.update_one(query, TAKE, sort=sort))
            await done(shelves.bulk_write([UpdateOne(query, TAKE), UpdateMany(query, TAKE)]))
            before = await done(shelves.find_one_and_update(query, TAKE, sort=last))
            after = await done(
                shelves.find_one_and_update(query, TAKE, return_document=ReturnDocument.AFTER)
            )
            if key == "fails":
                raise LookupError
            return [before, after]

        with pytest.raises(LookupError):
            await done(take("fails"))
        return await done(take("works")), await done(shelves.find().to_list())

    assert await outcome_in(in_memory) == await outcome_in(on_server)
