"""Replies get lost, and each write has happened once, with the result of its first run."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import pytest
from pymongo import DeleteOne, InsertOne, ReplaceOne, ReturnDocument, UpdateOne
from pymongo.errors import AutoReconnect, BulkWriteError

from tests.client.conftest import THREE, Store
from tests.support import Strike
from tests.support.driving import done

INCREMENT = {"$inc": {"n": 1}}
ADD = UpdateOne({"_id": 1}, INCREMENT)
CLOSE = UpdateOne({"_id": 1}, {"$set": {"state": "closed"}})
FACTS = (
    *(
        "inserted_id",
        "inserted_ids",
        "inserted_count",
        "matched_count",
        "modified_count",
        "deleted_count",
    ),
    *("upserted_id", "upserted_ids"),
)
WRITES: dict[str, Callable[[Any], Any]] = {
    "insert_one": lambda c: c.insert_one({"_id": 9}),
    "insert_many": lambda c: c.insert_many([{"_id": number} for number in range(10, 15)]),
    "an increment": lambda c: c.update_one({"_id": 1}, INCREMENT),
    "R07 a claim": lambda c: c.find_one_and_update({"state": "new"}, {"$set": {"state": "run"}}, sort=[("_id", 1)]),
    "a claim that returns the new document": lambda c: c.find_one_and_update(
        {"state": "new"}, INCREMENT, return_document=ReturnDocument.AFTER
    ),
    "R09 R74 delete_one": lambda c: c.delete_one({"t": 1}),
    "find_one_and_delete": lambda c: c.find_one_and_delete({"t": 1}, sort=[("_id", -1)]),
    "replace_one": lambda c: c.replace_one({"state": "new"}, {"state": "run"}),
    "an upsert": lambda c: c.update_one({"_id": 9}, INCREMENT, upsert=True),
    "a pipeline": lambda c: c.update_one({"_id": 1}, [{"$set": {"n": {"$add": ["$n", 1]}}}]),
    "an ordered bulk": lambda c: c.bulk_write(
        [InsertOne({"_id": 9}), ADD, DeleteOne({"t": 1}), UpdateOne({"_id": 8}, INCREMENT, upsert=True)]
    ),
    "an unordered bulk": lambda c: c.bulk_write(
        [ADD, DeleteOne({"t": 1}), ADD], ordered=False
    ),
    "an unordered bulk with an update that fails": lambda c: c.bulk_write(
        [UpdateOne({"_id": 1}, {"$set": {"_id": 5}}), ADD], ordered=False
    ),
    "R18 an ordered bulk that stops at a duplicate": lambda c: c.bulk_write(
        [InsertOne({"_id": 8}), InsertOne({"_id": 2}), InsertOne({"_id": 9})]
    ),
    "a first member that changes nothing": lambda c: c.bulk_write(
        [UpdateOne({"_id": 1}, {"$set": {"state": "new"}}), CLOSE, ADD]
    ),
    "an upsert that finds its document, until it is changed": lambda c: c.bulk_write(
        [UpdateOne({"state": "new", "_id": 1}, {"$set": {"t": 1}}, upsert=True), CLOSE]
    ),
    "a middle member that matches nothing": lambda c: c.bulk_write(
        [UpdateOne({"_id": 0}, INCREMENT), UpdateOne({"state": "closed"}, INCREMENT), CLOSE]
    ),
}  # fmt: skip


async def outcome(write: Callable[[Any], Any], collection: Any) -> Any:
    """Return what a caller gets."""
    try:
        result = await done(write(collection))
    except BulkWriteError as exc:
        return exc.details["nInserted"], [error["index"] for error in exc.details["writeErrors"]]
    facts = {name: getattr(result, name) for name in FACTS if hasattr(result, name)}
    if "inserted_count" in facts:
        del facts[
            "matched_count"
        ]  # the server forgets whether a member that changed nothing had found a document
    return facts or result


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
async def test_a_write_whose_reply_is_lost_three_times_ends_as_one_that_lost_nothing(
    store: Store, write: Callable[[Any], Any]
) -> None:
    undisturbed = store.real.database[store.name + "_undisturbed"]
    undisturbed.insert_many(THREE)
    expected = await outcome(write, undisturbed)
    store.lose("insert", "update", "delete", "findAndModify")
    assert await outcome(write, store.orders()) == expected
    assert store.proxy.hits >= 3
    assert list(store.real.find().sort("_id")) == list(undisturbed.find().sort("_id"))


async def test_an_unordered_insert_never_hides_its_duplicate(store: Store) -> None:
    store.lose("insert")
    old = (
        store.admin.server_info()["versionArray"][0] < 5
    )  # it reports a duplicate once only, so it is not asked again
    with pytest.raises(AutoReconnect if old else BulkWriteError) as caught:
        await done(store.orders().insert_many([{"_id": 8}, {"_id": 2}, {"_id": 9}], ordered=False))
    assert old or [
        error["index"] for error in getattr(caught.value, "details", {})["writeErrors"]
    ] == [1]
    assert len(store.values()) == 5


async def test_an_unordered_bulk_goes_on_after_its_inserts(store: Store) -> None:
    store.lose("update")
    await done(store.orders().bulk_write([InsertOne({"_id": 8, "n": 0}), ADD], ordered=False))
    assert store.values() == [0, 1, 0, 0]


def random_update(rng: random.Random) -> Any:
    """Return a member of a bulk that often changes nothing, or only where its predecessors had an effect."""
    state, number = rng.choice(["new", "open"]), rng.randrange(2)
    query: dict[str, Any] = rng.choice(
        [
            {"_id": number},
            {"state": state},
            {"_id": number, "state": state},
            {"n": {"$lt": rng.randrange(4)}},
        ]
    )
    if rng.random() < 0.1:
        return ReplaceOne(query, {"state": state, "n": number})
    changes: list[Any] = [
        {"$set": {"state": state}},
        {"$set": {"n": number}},
        INCREMENT,
        {"$push": {"log": 1}},
        {"$max": {"n": 2}},
    ]
    return UpdateOne(query, rng.choice(changes), upsert="_id" in query and rng.random() < 0.3)


@pytest.mark.parametrize("seed", range(15))
async def test_a_random_ordered_bulk_ends_as_one_that_lost_nothing(store: Store, seed: int) -> None:
    rng = random.Random(seed)
    members = [random_update(rng) for _ in range(rng.randrange(3, 9))]
    undisturbed = store.real.database[store.name + "_undisturbed"]
    undisturbed.insert_many(THREE)
    strikes = iter(
        [Strike(rng.choice(["close", "close", "cut"])) for _ in range(rng.randrange(1, 4))]
    )
    store.proxy.follow(lambda command, _frame: next(strikes, None) if command == "update" else None)
    ends = []
    for collection in (undisturbed, store.orders()):
        try:
            ends.append((await done(collection.bulk_write(members))).modified_count)
        except BulkWriteError as exc:  # an upsert that met a duplicate
            ends.append([error["index"] for error in exc.details["writeErrors"]])
    assert ends[0] == ends[1]
    assert list(store.real.find().sort("_id")) == list(undisturbed.find().sort("_id"))


async def test_R05_fifty_increments_at_once_count_fifty_though_replies_are_lost(
    store: Store,
) -> None:
    rng = random.Random(5)
    store.proxy.follow(
        lambda command, _frame: (
            Strike("close") if command == "update" and rng.random() < 0.3 else None
        )
    )
    orders = store.orders()

    async def count(_number: int) -> None:
        for _ in range(5):
            await done(orders.update_one({"_id": 1}, INCREMENT))

    await store.api.at_once(count, 10)
    assert store.values() == [0, 50, 0]
