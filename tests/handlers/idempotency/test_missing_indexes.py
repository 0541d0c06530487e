"""Valid work does not go to `on_failure` because a query's index is missing."""

import pytest
from pymongo.errors import OperationFailure

from tests.support.driving import done

TEXT = {"$text": {"$search": "tea"}}
NEAR = {"at": {"$near": {"$geometry": {"type": "Point", "coordinates": [0, 0]}}}}
CHANGE = {"$set": {"seen": True}}


def searching(service, query):
    async def reject(failure):
        return "rejected"

    @service.once(on_failure=service.api.function(reject))
    async def search(key):
        await done(query(service.db.shops))
        return "found"

    service.plain_db.shops.insert_one({"name": "tea", "at": [0, 0]})
    return search


@pytest.mark.parametrize(
    ("query", "index"),
    [
        (lambda shops: shops.find_one(hint="name_1"), ("name", 1)),
        (lambda shops: shops.update_one({}, CHANGE, hint="name_1"), ("name", 1)),
        (lambda shops: shops.find_one(TEXT), ("name", "text")),
        (lambda shops: shops.find_one(NEAR), ("at", "2dsphere")),
    ],
    ids=["hint", "hint of a write", "text", "near"],
)
async def test_the_call_raises_and_works_once_the_index_exists(service, query, index):
    search = searching(service, query)
    with pytest.raises(OperationFailure, match="index"):
        await done(search("k"))

    service.plain_db.shops.create_index([index])

    assert await done(search("k")) == "found"


async def test_a_filter_that_has_no_plan_still_fails(service):
    search = searching(service, lambda shops: shops.find_one({"$or": [TEXT, {"city": "Oslo"}]}))
    service.plain_db.shops.create_index([("name", "text")])

    assert await done(search("k")) == "rejected"
