"""A loop that resets and then adds is not left with the reset alone."""

import tracemalloc

import pytest
from pymongo import UpdateMany, UpdateOne
from pymongo.errors import AutoReconnect, OperationFailure

from saferetry import Settings
from saferetry._client.driver.bulk import Namespace, WriteOperation
from saferetry._client.retry.guard.resets import Additions
from saferetry.errors import RetryRefusedError
from tests.support.driving import done

pytestmark = pytest.mark.both_runners

RESET = {"$set": {"n": 0}}
ADD = {"$inc": {"n": 3}}


def update(query, change):
    return lambda c: c.update_many(query, change)


def insert(**fields):
    return lambda c: c.insert_many([{"sku": sku, **fields} for sku in ("tea", "rice")])


def bulk(*requests):
    return lambda c: c.bulk_write(list(requests))


async def fail_second(store, orders, first, second):
    """Run the first try of a loop, and lose the reply to its second write."""
    await done(first(orders))
    store.lose_replies("update", "insert", times=1)
    with pytest.raises(AutoReconnect):
        await done(second(orders))
    store.lose_replies()  # no further ones


def rows(store):
    return list(store.direct.find({}, {"_id": False}))


RESETS = {
    "$set and $inc": (update({}, RESET), update({}, ADD)),
    "$unset and $inc": (update({}, {"$unset": {"n": ""}}), update({}, ADD)),
    "$pull and $push": (
        update({}, {"$pull": {"tags": "sale"}}),
        update({}, {"$push": {"tags": "sale"}}),
    ),
    "a pipeline": (update({}, [{"$set": {"n": 0}}]), update({}, ADD)),
    "the enclosing field": (
        update({}, {"$set": {"stats": {}}}),
        update({}, {"$inc": {"stats.sold": 3}}),
    ),
    "the same filter": (update({"t": 1}, RESET), update({"t": 1}, ADD)),
    "a narrower filter": (update({"t": 1}, RESET), update({"state": "new"}, ADD)),
    "the same _id": (update({"_id": 1}, RESET), update({"_id": 1}, ADD)),
    "UpdateMany": (bulk(UpdateMany({}, RESET)), update({}, ADD)),
    "a later operation of a bulk write": (
        update({"state": "new"}, RESET),
        bulk(UpdateOne({"state": "old"}, {"$inc": {"t": 1}}), UpdateOne({"state": "new"}, ADD)),
    ),
    "retire and insert": (
        update({"is_current": True}, {"$set": {"is_current": False}}),
        insert(is_current=True),
    ),
    "retire by a field that new rows lack": (
        update({"feed": 7, "retired": None}, {"$set": {"retired": "today"}}),
        insert(feed=7),
    ),
}


@pytest.mark.parametrize("name", RESETS)
async def test_loop_that_resets_and_adds_ends_as_with_pymongo(store, name):
    reset, add = RESETS[name]
    initial = list(store.direct.find())
    results = []
    for make_orders in (store.plain_orders, store.orders):
        store.direct.delete_many({})
        store.direct.insert_many(initial)
        orders = make_orders(retryWrites=False)
        await fail_second(store, orders, reset, add)
        await done(reset(orders))
        await done(add(orders))
        results.append(rows(store))
    assert results[0] == results[1]


NO_RESETS = {
    "park one item and shift the others": (
        update({"_id": 1}, {"$set": {"n": -1}}),
        update({"n": {"$gte": 0}}, ADD),
    ),
    "an ODM's save of one document": (
        update({"$and": [{"_id": {"$eq": 1}}]}, RESET),
        update({}, ADD),
    ),
    "free and paying accounts": (update({"state": "free"}, RESET), update({"state": "new"}, ADD)),
    "clear one account and add to very many others": (
        update({"account": "clearing"}, RESET),
        bulk(*(UpdateOne({"account": number}, ADD) for number in range(1200))),
    ),
    "another request's replace_one": (lambda c: c.replace_one({"t": 1}, {"n": 0}), update({}, ADD)),
    "update_one": (lambda c: c.update_one({}, RESET), update({}, ADD)),
    "another field": (update({}, {"$set": {"t": 2}}), update({}, ADD)),
    "another addition": (update({}, {"$inc": {"n": 1}}), update({}, ADD)),
    "another collection": (lambda c: c["archive"].update_many({}, RESET), update({}, ADD)),
    "requeue stale jobs and insert": (
        update({"state": "running"}, {"$set": {"state": "queued"}}),
        insert(state="queued"),
    ),
    "unlock jobs and insert": (
        update({"is_locked": True}, {"$set": {"is_locked": False, "state": "queued"}}),
        insert(state="queued"),
    ),
}


@pytest.mark.parametrize("name", NO_RESETS)
async def test_write_that_takes_nothing_back_leaves_the_refusal(store, name):
    other, add = NO_RESETS[name]
    orders = store.orders(retryWrites=False)
    await fail_second(store, orders, other, add)
    await done(other(orders))
    with pytest.raises(RetryRefusedError):
        await done(add(orders))


async def test_reset_counts_even_if_the_addition_never_arrived(store):
    orders = store.orders()
    with store.fail("update", times=1, closeConnection=True), pytest.raises(AutoReconnect):
        await done(orders.update_many({}, ADD))
    assert (await done(orders.update_many({}, RESET))).modified_count == 0
    await done(orders.update_many({}, ADD))
    assert store.values() == [3, 3, 3]


async def test_reset_of_another_thread_or_task_leaves_the_refusal(store):
    async def reset(_number):
        await done(orders.update_many({"t": 1}, RESET))

    orders = store.orders()
    await fail_second(store, orders, update({}, RESET), update({}, ADD))
    await store.api.run_concurrently(reset, 1)
    with pytest.raises(RetryRefusedError):
        await done(orders.update_many({}, ADD))


async def test_reset_that_the_server_rejects_leaves_the_refusal(store):
    orders = store.orders()
    await fail_second(store, orders, update({}, RESET), update({}, ADD))
    with store.fail("update", times=1, errorCode=2), pytest.raises(OperationFailure):
        await done(orders.update_many({}, RESET))
    with pytest.raises(RetryRefusedError):
        await done(orders.update_many({}, ADD))


@pytest.mark.parametrize("name", ["a narrower filter", "retire and insert"])
async def test_refuse_repeats_refuses_also_after_a_reset(store, name):
    reset, add = RESETS[name]
    settings = Settings(refuse_repeats=True)
    client = store.api.client(store.proxy.uri(), saferetry=settings, retryWrites=False)
    orders = client.shop[store.name]
    await fail_second(store, orders, reset, add)
    await done(reset(orders))
    with pytest.raises(RetryRefusedError):
        await done(add(orders))


def write(kind, statement):
    return WriteOperation(namespace=Namespace("shop", "orders"), kind=kind, statement=statement)


def test_update_is_not_compared_with_each_value_of_a_large_failed_insert(monkeypatch):
    comparisons = []

    class Token(int):
        __hash__ = int.__hash__

        def __eq__(self, other):
            comparisons.append(other)
            return super().__eq__(other)

    def is_reset_by(sku):
        statement = {"q": {"sku": sku}, "u": RESET, "multi": True}
        return additions.may_be_reset_by(write("update", statement))

    skus = [f"s{n}" for n in range(1_000)]
    additions = Additions([write("insert", {"sku": sku, "n": 1}) for sku in skus])
    assert all(map(is_reset_by, skus))
    monkeypatch.setattr("saferetry._client.retry.guard.resets._token_of", Token)
    assert not any(map(is_reset_by, [-(2**63), 0, 2**63 - 1]))
    assert 0 < len(comparisons) < 50


def test_large_failed_insert_is_remembered_without_all_its_values():
    def is_reset_by(query):
        return additions.may_be_reset_by(write("update", {"q": query, "u": RESET, "multi": True}))

    documents = [{"t": 1, "n": n, "sku": f"s{n}", "name": f"n{n}"} for n in range(10_000)]
    writes = [write("insert", document) for document in documents]
    tracemalloc.start()
    try:
        additions = Additions(writes)
        size, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert size < 500_000
    assert (is_reset_by({"sku": "s9999"}), is_reset_by({"t": 2})) == (True, False)
