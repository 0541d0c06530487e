"""A write whose replies are lost is applied once and returns the result of its first attempt."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import pytest
from pymongo import DeleteOne, InsertOne, ReplaceOne, ReturnDocument, UpdateOne
from pymongo.errors import AutoReconnect, BulkWriteError

from tests.support import Fault
from tests.support.driving import done
from tests.support.store import INITIAL_DOCUMENTS, Store

pytestmark = pytest.mark.both_runners

INCREMENT = {"$inc": {"n": 1}}
ADD = UpdateOne({"_id": 1}, INCREMENT)
CLOSE = UpdateOne({"_id": 1}, {"$set": {"state": "closed"}})
RESULT_FIELDS = (
    "inserted_id",
    "inserted_ids",
    "inserted_count",
    "matched_count",
    "modified_count",
    "deleted_count",
    "upserted_id",
    "upserted_ids",
)
WRITES: dict[str, Callable[[Any], Any]] = {
    "insert_one": lambda c: c.insert_one({"_id": 9}),
    "insert_many": lambda c: c.insert_many([{"_id": number} for number in range(10, 15)]),
    "an increment": lambda c: c.update_one({"_id": 1}, INCREMENT),
    "a claim": lambda c: c.find_one_and_update(
        {"state": "new"}, {"$set": {"state": "run"}}, sort=[("_id", 1)]
    ),
    "a claim that returns the new document": lambda c: c.find_one_and_update(
        {"state": "new"}, INCREMENT, return_document=ReturnDocument.AFTER
    ),
    "delete_one": lambda c: c.delete_one({"t": 1}),
    "find_one_and_delete": lambda c: c.find_one_and_delete({"t": 1}, sort=[("_id", -1)]),
    "replace_one": lambda c: c.replace_one({"state": "new"}, {"state": "run"}),
    "an upsert": lambda c: c.update_one({"_id": 9}, INCREMENT, upsert=True),
    "a pipeline": lambda c: c.update_one({"_id": 1}, [{"$set": {"n": {"$add": ["$n", 1]}}}]),
    "an ordered bulk": lambda c: c.bulk_write(
        [
            InsertOne({"_id": 9}),
            ADD,
            DeleteOne({"t": 1}),
            UpdateOne({"_id": 8}, INCREMENT, upsert=True),
        ]
    ),
    "an unordered bulk": lambda c: c.bulk_write([ADD, DeleteOne({"t": 1}), ADD], ordered=False),
    "an unordered bulk with an update that fails": lambda c: c.bulk_write(
        [UpdateOne({"_id": 1}, {"$set": {"_id": 5}}), ADD], ordered=False
    ),
    "an ordered bulk that stops at a duplicate": lambda c: c.bulk_write(
        [InsertOne({"_id": 8}), InsertOne({"_id": 2}), InsertOne({"_id": 9})]
    ),
    "a bulk that starts with a no-op": lambda c: c.bulk_write(
        [UpdateOne({"_id": 1}, {"$set": {"state": "new"}}), CLOSE, ADD]
    ),
    "an upsert that stops matching after a later update": lambda c: c.bulk_write(
        [UpdateOne({"state": "new", "_id": 1}, {"$set": {"t": 1}}, upsert=True), CLOSE]
    ),
    "a bulk whose middle update matches nothing": lambda c: c.bulk_write(
        [UpdateOne({"_id": 0}, INCREMENT), UpdateOne({"state": "closed"}, INCREMENT), CLOSE]
    ),
}


async def outcome(write: Callable[[Any], Any], collection: Any) -> Any:
    """Run a write and return its result or its write errors in a comparable form."""
    try:
        result = await done(write(collection))
    except BulkWriteError as exc:
        return exc.details["nInserted"], [error["index"] for error in exc.details["writeErrors"]]
    fields = {name: getattr(result, name) for name in RESULT_FIELDS if hasattr(result, name)}
    if "inserted_count" in fields:
        # On a retry, the server does not remember whether a no-op update matched a document.
        del fields["matched_count"]
    return fields or result


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
async def test_three_lost_replies_do_not_change_the_outcome_of_a_write(
    store: Store, write: Callable[[Any], Any]
) -> None:
    control = store.direct.database[store.name + "_control"]
    control.insert_many(INITIAL_DOCUMENTS)
    expected = await outcome(write, control)
    store.lose_replies("insert", "update", "delete", "findAndModify")
    assert await outcome(write, store.orders()) == expected
    assert store.proxy.hits >= 3
    assert list(store.direct.find().sort("_id")) == list(control.find().sort("_id"))


async def test_unordered_insert_never_hides_a_duplicate_key_error(store: Store) -> None:
    store.lose_replies("insert")
    # Before 5.0 the server reports a duplicate key only once, so the insert is not retried.
    before_5_0 = store.admin.server_info()["versionArray"][0] < 5
    with pytest.raises(AutoReconnect if before_5_0 else BulkWriteError) as caught:
        await done(store.orders().insert_many([{"_id": 8}, {"_id": 2}, {"_id": 9}], ordered=False))
    assert before_5_0 or [
        error["index"] for error in getattr(caught.value, "details", {})["writeErrors"]
    ] == [1]
    assert len(store.values()) == 5


async def test_unordered_bulk_retries_the_updates_after_its_inserts(store: Store) -> None:
    store.lose_replies("update")
    await done(store.orders().bulk_write([InsertOne({"_id": 8, "n": 0}), ADD], ordered=False))
    assert store.values() == [0, 1, 0, 0]


def random_update(rng: random.Random) -> Any:
    """Return a bulk operation that is often a no-op or depends on the operations before it."""
    state = rng.choice(["new", "open"])
    number = rng.randrange(2)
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
async def test_lost_replies_do_not_change_the_outcome_of_a_random_ordered_bulk(
    store: Store, seed: int
) -> None:
    rng = random.Random(seed)
    requests = [random_update(rng) for _ in range(rng.randrange(3, 9))]
    control = store.direct.database[store.name + "_control"]
    control.insert_many(INITIAL_DOCUMENTS)
    faults = iter(
        [Fault(rng.choice(["close", "close", "cut"])) for _ in range(rng.randrange(1, 4))]
    )
    store.proxy.follow(lambda command, _frame: next(faults, None) if command == "update" else None)
    outcomes = []
    for collection in (control, store.orders()):
        try:
            outcomes.append((await done(collection.bulk_write(requests))).modified_count)
        except BulkWriteError as exc:  # An upsert hit a duplicate key.
            outcomes.append([error["index"] for error in exc.details["writeErrors"]])
    assert outcomes[0] == outcomes[1]
    assert list(store.direct.find().sort("_id")) == list(control.find().sort("_id"))


async def test_concurrent_increments_are_each_applied_once_despite_lost_replies(
    store: Store,
) -> None:
    rng = random.Random(5)
    store.proxy.follow(
        lambda command, _frame: (
            Fault("close") if command == "update" and rng.random() < 0.3 else None
        )
    )
    orders = store.orders()

    async def increment(_number: int) -> None:
        for _ in range(5):
            await done(orders.update_one({"_id": 1}, INCREMENT))

    await store.api.run_concurrently(increment, 10)
    assert store.values() == [0, 50, 0]
