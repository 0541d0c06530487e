"""Multi-document writes, which MongoDB cannot retry safely.

The client never retries them. After an unknown outcome it also refuses the caller's own retry,
unless the write is idempotent.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from typing import Any

import pymongo
import pytest
from bson import ObjectId
from pymongo import DeleteMany, InsertOne, UpdateMany, UpdateOne
from pymongo.errors import AutoReconnect

from saferetry.errors import RetryRefusedError
from tests.support import PATIENCE
from tests.support.clock import DrivenClock
from tests.support.driving import done
from tests.support.store import Store, retry_in_caller

INCREMENT = {"$inc": {"n": 1}}
ALL: dict[str, Any] = {}
REFUSED = ["AutoReconnect", "RetryRefusedError"]


def update_all(*changes: Any, **options: Any) -> Callable[[Any], Any]:
    """Return a function that calls `update_many` on all documents with these arguments."""
    return lambda c: c.update_many(ALL, *changes, **options)


def now() -> datetime:
    return datetime.now(UTC)


# Like a caller's retry loop, these lambdas rebuild their arguments on each attempt, with new
# ObjectIds and timestamps.
NOT_IDEMPOTENT: dict[str, Callable[[Any], Any]] = {
    "$inc": update_all(INCREMENT),
    "$mul": update_all({"$mul": {"n": 2}}),
    "$push": update_all({"$push": {"log": 1}}),
    "$pop": update_all({"$pop": {"log": 1}}),
    "$bit xor": update_all({"$bit": {"n": {"xor": 1}}}),
    "a pipeline": update_all([{"$set": {"n": {"$add": ["$n", 1]}}}]),
    "$inc with $set of the current time": lambda c: c.update_many(
        ALL, {**INCREMENT, "$set": {"at": now()}}
    ),
    "$inc within a bound": lambda c: c.update_many({"n": {"$lt": 9}}, INCREMENT),
    "$push to an array that exists": lambda c: c.update_many(
        {"log": {"$exists": True}}, {"$push": {"log": 1}}
    ),
    "$inc of a matching element": lambda c: c.update_many(
        {"lines": {"$elemMatch": {"sku": 1}}}, {"$inc": {"lines.$.n": 1}}
    ),
    "$push of the time as text": lambda c: c.update_many(
        ALL, {"$push": {"log": now().isoformat()}}
    ),
    "$push of text that resembles a date": update_all({"$push": {"log": "2024-A17"}}),
    "$push of the time as a number": lambda c: c.update_many(ALL, {"$push": {"log": time.time()}}),
    "a bulk that inserts": lambda c: c.bulk_write(
        [InsertOne({"n": 5}), UpdateMany(ALL, {"$set": {"t": 2}})]
    ),
    "a bulk with $set and $inc": lambda c: c.bulk_write(
        [UpdateMany(ALL, {"$set": {"t": 2}}), UpdateMany(ALL, INCREMENT)]
    ),
}
IDEMPOTENT: dict[str, Callable[[Any], Any]] = {
    "$set": update_all(
        {
            "$set": {"t": 1},
            "$unset": {"x": 1},
            "$setOnInsert": {"k": 1},
            "$currentDate": {"at": True},
        }
    ),
    "$min, $max, $rename": update_all({"$min": {"n": 0}, "$max": {"m": 1}, "$rename": {"y": "z"}}),
    "array operators": update_all(
        {"$addToSet": {"log": 1}, "$pull": {"tags": 1}, "$pullAll": {"others": [1]}}
    ),
    "$bit and, or": update_all({"$bit": {"n": {"or": 1}, "m": {"and": 1}}}),
    "all elements": lambda c: c.update_many({"log": {"$exists": True}}, {"$set": {"log.$[]": 1}}),
    "elements that match": lambda c: c.update_many(
        {"log": {"$exists": True}}, {"$set": {"log.$[each]": 1}}, array_filters=[{"each": 0}]
    ),
    "an update that invalidates its own filter": lambda c: c.update_many(
        {"t": 1}, {"$set": {"t": 2}, **INCREMENT}
    ),
    "an upsert that matches its own document": lambda c: c.update_many(
        {"sku": 7}, {"$set": {"t": 2}}, upsert=True
    ),
    "a bulk that sets one field under different filters": lambda c: c.bulk_write(
        [UpdateMany({"sku": 1}, {"$set": {"t": 2}}), UpdateMany({"sku": 2}, {"$set": {"t": 3}})]
    ),
    "a matching element": lambda c: c.update_many({"log": 0}, {"$set": {"log.$": 1}}),
    "a pipeline that converts": update_all([{"$set": {"n": {"$toInt": "$n"}}}]),
    "a pipeline that computes another field": update_all([{"$set": {"m": {"$add": ["$n", 1]}}}]),
    "a pipeline that marks its work": lambda c: c.update_many(
        {"v": {"$exists": False}}, [{"$set": {"n": {"$multiply": ["$n", 100]}, "v": 2}}]
    ),
    "a pipeline that moves a deadline to another field's value": lambda c: c.update_many(
        {"due": {"$lt": "2026-12-30"}}, [{"$set": {"n": {"$add": ["$n", 1]}, "due": "$next"}}]
    ),
    "a pipeline that moves a deadline to a variable": lambda c: c.update_many(
        {"due": {"$lt": "2026-12-30"}},
        [{"$set": {"n": {"$add": ["$n", 1]}, "due": "$$next"}}],
        let={"next": "2027-01-30"},
    ),
    "a pipeline that removes its marker": lambda c: c.update_many(
        {"t": 1}, [{"$set": {"n": {"$add": ["$n", 1]}}}, {"$unset": "t"}]
    ),
    "$inc that ends a lease": lambda c: c.update_many(
        {"$or": [{"until": {"$lt": 5}}, {"until": 9}]}, {"$unset": {"until": 1}, **INCREMENT}
    ),
    "$inc that ends a match by $expr": lambda c: c.update_many(
        {"$expr": {"$lt": ["$t", 2]}}, {"$set": {"t": 2}, **INCREMENT}
    ),
    "$push of what is missing": lambda c: c.update_many(
        {"paid.id": {"$ne": 7}}, {"$push": {"paid": {"id": 7}}}
    ),
    "delete_many": lambda c: c.delete_many({"t": 1}),
    "a bulk of idempotent operations": lambda c: c.bulk_write(
        [UpdateOne({"_id": 1}, {"$set": {"n": 1}}), DeleteMany({"t": 2})]
    ),
}


@pytest.mark.parametrize("write", NOT_IDEMPOTENT.values(), ids=NOT_IDEMPOTENT)
async def test_caller_retry_of_a_non_idempotent_write_is_refused(
    store: Store, write: Callable[[Any], Any]
) -> None:
    store.direct.update_many({}, {"$set": {"log": [0, 0]}})
    store.proxy.arm(store.name.encode())
    # Each attempt uses a new client.
    error_names = await retry_in_caller(lambda: write(store.orders()), Exception, attempts=2)
    assert error_names == REFUSED
    assert store.proxy.hits == 1


@pytest.mark.parametrize("write", IDEMPOTENT.values(), ids=IDEMPOTENT)
async def test_caller_retry_of_an_idempotent_write_is_allowed(
    store: Store, write: Callable[[Any], Any]
) -> None:
    orders = store.orders()
    store.proxy.arm(store.name.encode())
    assert await retry_in_caller(lambda: write(orders), Exception) == ["AutoReconnect"]


async def test_client_does_not_retry_and_reports_the_unknown_outcome(store: Store) -> None:
    store.lose_replies("update")
    with pytest.raises(AutoReconnect) as caught:
        await done(
            store.orders().bulk_write([InsertOne({"_id": 9, "n": 0}), UpdateMany(ALL, INCREMENT)])
        )
    assert "may have taken effect in part or whole" in caught.value.__notes__[0]
    assert (store.log.names(), store.values()) == (["insert", "update"], [1, 1, 1, 1])


@pytest.mark.deadline_may_pass_first
async def test_write_that_was_never_sent_may_be_retried(store: Store) -> None:
    store.proxy.arm(mode="refuse_hello")
    orders = store.orders(serverSelectionTimeoutMS=400)
    error_names = await retry_in_caller(lambda: orders.update_many(ALL, INCREMENT), attempts=1)
    assert error_names == ["ServerSelectionTimeoutError"]
    store.proxy.recover()
    with pymongo.timeout(PATIENCE):  # reconnecting may take longer than the short timeout
        await done(orders.find_one())
    await done(orders.update_many(ALL, INCREMENT))
    assert (store.log.sends("update"), store.values()) == (1, [1, 1, 1])


async def test_retry_of_an_interrupted_write_is_refused(store: Store) -> None:
    orders = store.orders()
    store.proxy.arm(command="update", mode="drop_reply", on_hit=store.interrupt)
    await store.run_until_interrupted(lambda: orders.update_many(ALL, INCREMENT))
    error_names = await retry_in_caller(lambda: orders.update_many(ALL, INCREMENT), Exception, 1)
    assert error_names == ["RetryRefusedError"]


@pytest.mark.parametrize(
    ("query", "update"),
    [
        ({"$or": [{"_id": 0}, {"_id": {"$gt": 0}}]}, INCREMENT),
        (
            {"at": {"$gte": datetime(2020, 1, 1, tzinfo=UTC)}},
            [{"$set": {"at": "$$NOW", "n": {"$add": ["$n", 1]}}}],
        ),
    ],
    ids=["$or", "$$NOW"],
)
async def test_retry_is_refused_if_its_filter_still_matches(
    store: Store, query: Any, update: Any
) -> None:
    store.direct.update_many(ALL, {"$currentDate": {"at": True}})
    orders = store.orders()
    store.proxy.arm(command="update")
    errors = await retry_in_caller(lambda: orders.update_many(query, update), Exception, attempts=2)
    assert (errors, store.values()) == (REFUSED, [1, 1, 1])


async def cause_unknown_outcome(store: Store, orders: Any) -> None:
    """Lose one reply, so that the outcome of `update_many(ALL, INCREMENT)` is unknown."""
    store.proxy.arm(store.name.encode())
    with pytest.raises(AutoReconnect):
        await done(orders.update_many(ALL, INCREMENT))


async def test_different_write_is_not_refused(store: Store) -> None:
    orders = store.orders()
    await cause_unknown_outcome(store, orders)
    others: tuple[Callable[[], Any], ...] = (
        lambda: orders.database.client.elsewhere[store.name].update_many(ALL, INCREMENT),
        lambda: orders.update_many({"_id": 1}, INCREMENT),
        lambda: orders.update_many(ALL, {"$inc": {"n": 2}}),
        lambda: orders.update_many(ALL, {**INCREMENT, "$set": {"last": "text"}}),
        lambda: orders.update_one({"_id": 1}, INCREMENT),
    )
    for other in others:
        await done(other())
    with pytest.raises(RetryRefusedError):
        await done(orders.update_many(ALL, INCREMENT))


async def test_new_object_ids_in_a_filter_distinguish_writes(store: Store) -> None:
    orders = store.orders()
    store.proxy.arm(store.name.encode())
    for errors in (["AutoReconnect"], [], []):
        write = partial(orders.update_many, {"order": ObjectId()}, INCREMENT)
        assert await retry_in_caller(write, Exception, 1) == errors


# Fails with BadValue (2) if `log` is not an array. The server uses the same code for an update that
# it cannot parse.
APPEND = {"$push": {"log": 1}}
CIRCULAR: dict[str, Any] = {}
CIRCULAR["self"] = CIRCULAR
PARTLY_APPLIED: dict[str, Callable[[Any], Any]] = {
    "fails at the second document": lambda c: c.update_many(ALL, {**INCREMENT, **APPEND}),
    "fails at the second document in a bulk": lambda c: c.bulk_write(
        [UpdateMany(ALL, {**INCREMENT, **APPEND})]
    ),
    "fails at the second document with variables": lambda c: c.update_many(
        {"$expr": {"$eq": ["$t", "$$t"]}}, {**INCREMENT, **APPEND}, let={"t": 1}
    ),
    "a later operation contains itself": lambda c: c.bulk_write(
        [UpdateMany(ALL, INCREMENT), InsertOne({"n": CIRCULAR})]
    ),
    "a later operation fails": lambda c: c.bulk_write(
        [UpdateMany(ALL, INCREMENT), UpdateOne({"_id": 1}, APPEND)]
    ),
    "a later operation cannot be parsed": lambda c: c.bulk_write(
        [UpdateMany(ALL, INCREMENT), UpdateOne({}, {"$typo": {"n": 1}})]
    ),
    "a later operation cannot be encoded": lambda c: c.bulk_write(
        [UpdateMany(ALL, INCREMENT), InsertOne({"n": {1, 2}})]
    ),
}


@pytest.mark.parametrize("write", PARTLY_APPLIED.values(), ids=PARTLY_APPLIED)
@pytest.mark.usefixtures("without_cycle_collector")
async def test_retry_of_a_partly_applied_write_is_refused(
    store: Store, write: Callable[[Any], Any]
) -> None:
    store.direct.update_one({"_id": 1}, {"$set": {"log": "text"}})
    orders = store.orders()
    error_names = await retry_in_caller(lambda: write(orders), Exception, 2)
    assert error_names[1] == "RetryRefusedError"
    assert store.values()[0] == 1


@pytest.mark.parametrize("is_bulk", [False, True])
async def test_retry_of_an_update_many_that_a_duplicate_stopped_is_refused(
    store: Store, is_bulk: bool
) -> None:
    store.direct.update_many({}, [{"$set": {"n": {"$multiply": ["$_id", -1]}}}])
    store.direct.update_one({"_id": 1}, {"$set": {"n": -3}})
    store.direct.create_index("n", unique=True)
    orders = store.orders()

    def write() -> Any:
        if is_bulk:
            return orders.bulk_write([UpdateOne({"_id": 0}, INCREMENT), UpdateMany(ALL, INCREMENT)])
        return orders.update_many(ALL, INCREMENT)

    assert (await retry_in_caller(write, Exception, 2))[1] == "RetryRefusedError"


async def test_retry_of_a_partly_applied_bulk_is_refused_after_a_stepdown(store: Store) -> None:
    orders = store.orders()
    # The primary steps down between the bulk's update and insert commands.
    with store.fail("insert", times=1, errorCode=10107):
        error_names = await retry_in_caller(
            lambda: orders.bulk_write([UpdateMany(ALL, INCREMENT), InsertOne({"n": 5})]),
            Exception,
            2,
        )
    assert error_names[1:] == ["RetryRefusedError"]
    assert store.values() == [1, 1, 1]


async def test_write_rejected_for_a_missing_index_may_be_retried(
    store: Store,
) -> None:
    orders = store.orders()
    query = {"$text": {"$search": "book"}}
    for write in (
        lambda: orders.update_many(query, INCREMENT),
        lambda: orders.bulk_write([UpdateMany(query, INCREMENT)]),
    ):
        # The retry gets the same server error, not a refusal.
        assert len(set(await retry_in_caller(write, Exception, 2))) == 1
    store.direct.create_index([("text", "text")])
    await done(orders.update_many(query, INCREMENT))


async def test_retry_is_also_refused_under_a_client_side_operation_timeout(store: Store) -> None:
    orders = store.orders(timeoutMS=5_000)
    store.proxy.arm(store.name.encode())
    assert (
        await retry_in_caller(lambda: orders.update_many(ALL, INCREMENT), Exception, 2) == REFUSED
    )


async def test_concurrent_thread_or_task_may_send_the_same_write(store: Store) -> None:
    orders = store.orders()
    finished: list[int] = []

    async def write(number: int) -> None:
        try:
            if number:
                await until(lambda: bool(finished))
                await done(orders.update_many(ALL, INCREMENT))
            else:
                await cause_unknown_outcome(store, orders)
        finally:
            finished.append(number)
        await until(lambda: len(finished) == 2)

    async def until(ready: Callable[[], bool]) -> None:
        while not ready():
            await store.sleep(0.01)

    await store.api.run_concurrently(write, 2)
    assert store.values() == [2, 2, 2]


async def test_refusal_expires_after_a_minute(store: Store, driven_clock: DrivenClock) -> None:
    orders = store.orders()
    write = partial(orders.update_many, ALL, INCREMENT)
    await cause_unknown_outcome(store, orders)
    for seconds, errors in ((59, ["RetryRefusedError"]), (2, [])):
        driven_clock.advance(seconds)
        assert await retry_in_caller(write, Exception, 1) == errors


async def test_write_rejected_by_a_non_primary_may_be_retried(store: Store) -> None:
    orders = store.orders()
    with store.fail("update", times=1, errorCode=10107):
        error_names = await retry_in_caller(lambda: orders.update_many(ALL, INCREMENT), Exception)
        assert error_names == ["NotPrimaryError"]
    assert store.values() == [1, 1, 1]


@pytest.mark.parametrize(
    "failure",
    [
        {"errorCode": 11601},
        {"writeConcernError": {"code": 64, "errmsg": "late", "errInfo": {"wtimeout": True}}},
    ],
    ids=["interrupted", "applied, but no majority yet"],
)
async def test_retry_is_refused_after_a_server_error_with_an_unknown_outcome(
    store: Store, failure: dict[str, Any]
) -> None:
    orders = store.orders()
    with store.fail("update", times=1, **failure):
        error_names = await retry_in_caller(
            lambda: orders.update_many(ALL, INCREMENT), Exception, 2
        )
    assert error_names[1:] == ["RetryRefusedError"]


async def test_retry_is_refused_if_the_check_for_a_partial_effect_fails(store: Store) -> None:
    store.direct.update_one({"_id": 1}, {"$set": {"log": "text"}})
    write = partial(store.orders().update_many, ALL, {**INCREMENT, **APPEND})
    store.proxy.arm(command="update", mode="cut", skip=1)
    assert await retry_in_caller(write, Exception, 2) == ["WriteError", "RetryRefusedError"]
    assert (store.proxy.hits, store.values()) == (1, [1, 0, 0])


async def test_malformed_update_gets_the_servers_error_each_time(store: Store) -> None:
    write = partial(store.orders().update_many, ALL, {"$inc": 1})
    assert await retry_in_caller(write, Exception, 2) == ["WriteError"] * 2
