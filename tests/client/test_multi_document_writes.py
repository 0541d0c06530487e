"""Writes of several documents: never repeated by the client, and refused where a caller's loop would add them up."""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any

import pytest
from bson import ObjectId
from pymongo import DeleteMany, DeleteOne, InsertOne, UpdateMany, UpdateOne
from pymongo.errors import AutoReconnect

from saferetry import refusals
from saferetry.errors import RetryRefusedError
from tests.client.conftest import Store, until_done
from tests.support.driving import done

INCREMENT = {"$inc": {"n": 1}}
ALL: dict[str, Any] = {}
REFUSED = ["AutoReconnect", "RetryRefusedError"]


def updates(*changes: Any, **options: Any) -> Callable[[Any], Any]:
    """Return calls of `update_many`, one for each change."""
    return lambda c: c.update_many(ALL, *changes, **options)


def now() -> datetime:
    return datetime.now(UTC)


# The caller's loop makes each call anew, as lambdas do here: with new `_id`s and new times.
ADDS_UP: dict[str, Callable[[Any], Any]] = {
    "$inc": updates(INCREMENT),
    "$mul": updates({"$mul": {"n": 2}}),
    "$push": updates({"$push": {"log": 1}}),
    "$pop": updates({"$pop": {"log": 1}}),
    "$bit xor": updates({"$bit": {"n": {"xor": 1}}}),
    "a pipeline": updates([{"$set": {"n": {"$add": ["$n", 1]}}}]),
    "the first element that matches": lambda c: c.update_many({"log": 0}, {"$set": {"log.$": 1}}),
    "$inc beside the time": lambda c: c.update_many(ALL, {**INCREMENT, "$set": {"at": now()}}),
    "$inc of what is due now": lambda c: c.update_many(
        {"n": {"$gte": 0}, "due": {"$not": {"$gt": now()}}}, INCREMENT
    ),
    "$push of a new id": lambda c: c.update_many(
        ALL, {"$push": {"log": {"_id": ObjectId(), "at": now()}}}
    ),
    "$addToSet of the time": lambda c: c.update_many(ALL, {"$addToSet": {"log": now()}}),
    "$push of the time as text": lambda c: c.update_many(
        ALL, {"$push": {"log": now().isoformat()}}
    ),
    "$push of the time as a number": lambda c: c.update_many(ALL, {"$push": {"log": time.time()}}),
    "two filters for elements": lambda c: c.update_many(
        ALL, {"$set": {"log.$[a]": 1, "log.$[b]": 2}}, array_filters=[{"a": 0}, {"b": 1}]
    ),
    "a bulk that moves on what it has moved": lambda c: c.bulk_write(
        [UpdateMany({"t": 2}, {"$set": {"t": 3}}), UpdateMany({"t": 1}, {"$set": {"t": 2}})]
    ),
    "a bulk that would delete what it has moved": lambda c: c.bulk_write(
        [DeleteMany({"t": 2}), UpdateMany({"t": 1}, {"$set": {"t": 2}})]
    ),
    "a bulk that renames twice": lambda c: c.bulk_write(
        [UpdateMany(ALL, {"$rename": {"n": "m"}}), UpdateMany(ALL, {"$rename": {"k": "n"}})]
    ),
    "an upsert": lambda c: c.update_many(
        {"state": "old"}, {"$set": {"state": "done"}}, upsert=True
    ),
    "a bulk that inserts": lambda c: c.bulk_write(
        [InsertOne({"n": 5}), UpdateMany(ALL, {"$set": {"t": 2}})]
    ),
    "a bulk that claims one": lambda c: c.bulk_write(
        [
            UpdateOne({"state": "new"}, {"$set": {"state": "run"}}),
            UpdateMany(ALL, {"$set": {"t": 2}}),
        ]
    ),
    "a bulk that deletes one": lambda c: c.bulk_write(
        [DeleteOne({"t": 1}), UpdateMany(ALL, {"$set": {"t": 1}})]
    ),
    "a bulk that deletes one of a range": lambda c: c.bulk_write(
        [DeleteOne({"_id": {"$gt": 0}}), DeleteMany({"t": 9})]
    ),
    "a bulk with several": lambda c: c.bulk_write(
        [UpdateMany(ALL, {"$set": {"t": 2}}), UpdateMany(ALL, INCREMENT)]
    ),
}
MAY_RUN_TWICE: dict[str, Callable[[Any], Any]] = {
    "$set": updates(
        {
            "$set": {"t": 1},
            "$unset": {"x": 1},
            "$setOnInsert": {"k": 1},
            "$currentDate": {"at": True},
        }
    ),
    "$min, $max, $rename": updates({"$min": {"n": 0}, "$max": {"m": 1}, "$rename": {"y": "z"}}),
    "lists": updates({"$addToSet": {"log": 1}, "$pull": {"tags": 1}, "$pullAll": {"others": [1]}}),
    "$bit and, or": updates({"$bit": {"n": {"or": 1}, "m": {"and": 1}}}),
    "all elements": lambda c: c.update_many({"log": {"$exists": True}}, {"$set": {"log.$[]": 1}}),
    "elements that match": lambda c: c.update_many(
        {"log": {"$exists": True}}, {"$set": {"log.$[each]": 1}}, array_filters=[{"each": 0}]
    ),
    "what it does not find again": lambda c: c.update_many(
        {"t": 1}, {"$set": {"t": 2}, **INCREMENT}
    ),
    "an upsert that it finds again": lambda c: c.update_many(
        {"sku": 7}, {"$set": {"t": 2}}, upsert=True
    ),
    "a bulk that sets the same field here and there": lambda c: c.bulk_write(
        [UpdateMany({"sku": 1}, {"$set": {"t": 2}}), UpdateMany({"sku": 2}, {"$set": {"t": 3}})]
    ),
    "R78 delete_many": lambda c: c.delete_many({"t": 1}),
    "a bulk of such": lambda c: c.bulk_write(
        [UpdateOne({"_id": 1}, {"$set": {"n": 1}}), DeleteMany({"t": 2})]
    ),
}


@pytest.mark.parametrize("write", ADDS_UP.values(), ids=ADDS_UP)
async def test_a_loop_does_not_repeat_what_adds_up(
    store: Store, write: Callable[[Any], Any]
) -> None:
    store.real.update_many({}, {"$set": {"log": [0, 0]}})
    store.proxy.arm(store.name.encode())
    met = await until_done(
        lambda: write(store.orders()), Exception, attempts=2
    )  # a client for each attempt
    assert met == REFUSED
    assert store.proxy.hits == 1


@pytest.mark.parametrize("write", MAY_RUN_TWICE.values(), ids=MAY_RUN_TWICE)
async def test_a_loop_repeats_what_may_run_twice(store: Store, write: Callable[[Any], Any]) -> None:
    orders = store.orders()
    store.proxy.arm(store.name.encode())
    assert await until_done(lambda: write(orders), Exception) == ["AutoReconnect"]


async def test_R11_R13_the_client_never_repeats_them_and_says_so(store: Store) -> None:
    store.lose("update")
    with pytest.raises(AutoReconnect) as caught:
        await done(
            store.orders().bulk_write([InsertOne({"_id": 9, "n": 0}), UpdateMany(ALL, INCREMENT)])
        )
    assert "may have taken effect in part or whole" in caught.value.__notes__[0]
    assert (store.log.names(), store.values()) == (["insert", "update"], [1, 1, 1, 1])


async def test_R51_one_that_was_never_sent_is_made_when_there_is_a_connection(store: Store) -> None:
    store.proxy.arm(mode="refuse_hello")
    orders = store.orders(serverSelectionTimeoutMS=400, socketTimeoutMS=1_000)
    assert await until_done(lambda: orders.update_many(ALL, INCREMENT), attempts=1) == [
        "ServerSelectionTimeoutError"
    ]
    store.proxy.recover()
    await done(orders.update_many(ALL, INCREMENT))
    assert (store.log.sends("update"), store.values()) == (1, [1, 1, 1])


async def test_one_that_was_interrupted_is_refused_too(store: Store) -> None:
    orders = store.orders()
    store.proxy.arm(command="update", mode="drop_reply", on_hit=store.interrupt)
    await store.interrupted(lambda: orders.update_many(ALL, INCREMENT))
    assert await until_done(lambda: orders.update_many(ALL, INCREMENT), Exception, 1) == [
        "RetryRefusedError"
    ]


async def lose_one(store: Store, orders: Any) -> None:
    """Leave `update_many(ALL, INCREMENT)` in doubt, and all replies intact from now on."""
    store.proxy.arm(store.name.encode())
    with pytest.raises(AutoReconnect):
        await done(orders.update_many(ALL, INCREMENT))


async def test_what_is_another_write_is_not_refused(store: Store) -> None:
    orders = store.orders()
    await lose_one(store, orders)
    others: tuple[Callable[[], Any], ...] = (
        lambda: orders.database.client.elsewhere[store.name].update_many(ALL, INCREMENT),
        lambda: orders.update_many({"_id": 1}, INCREMENT),
        lambda: orders.update_many(ALL, {"$inc": {"n": 2}}),
        lambda: orders.update_one({"_id": 1}, INCREMENT),
    )
    for other in others:
        await done(other())
    with pytest.raises(RetryRefusedError):
        await done(orders.update_many(ALL, INCREMENT))


async def test_the_ids_in_a_filter_tell_what_is_meant_however_new_they_are(store: Store) -> None:
    orders = store.orders()
    store.proxy.arm(store.name.encode())
    for errors in (["AutoReconnect"], [], []):
        mine = {"order": ObjectId()}
        assert await until_done(lambda: orders.update_many(mine, INCREMENT), Exception, 1) == errors  # noqa: B023


APPEND = {
    "$push": {"log": 1}
}  # code 2 where that is no list, as also for what the server cannot read
HALF_WAY: dict[str, Callable[[Any], Any]] = {
    "at a document": lambda c: c.update_many(ALL, {**INCREMENT, **APPEND}),
    "in a bulk": lambda c: c.bulk_write([UpdateMany(ALL, {**INCREMENT, **APPEND})]),
    "at a later member": lambda c: c.bulk_write(
        [UpdateMany(ALL, INCREMENT), UpdateOne({"_id": 1}, APPEND)]
    ),
    "at one that cannot be read": lambda c: c.bulk_write(
        [UpdateMany(ALL, INCREMENT), UpdateOne({}, {"$typo": {"n": 1}})]
    ),
    "at one that cannot be sent": lambda c: c.bulk_write(
        [UpdateMany(ALL, INCREMENT), InsertOne({"n": {1, 2}})]
    ),
}


@pytest.mark.parametrize("write", HALF_WAY.values(), ids=HALF_WAY)
async def test_one_that_an_error_has_ended_half_way_is_not_repeated(
    store: Store, write: Callable[[Any], Any]
) -> None:
    store.real.update_one({"_id": 1}, {"$set": {"log": "text"}})
    orders = store.orders()
    met = await until_done(lambda: write(orders), Exception, 2)
    assert met[1] == "RetryRefusedError"
    assert store.values()[0] == 1


async def test_a_bulk_that_has_begun_is_not_repeated_whatever_ends_it(store: Store) -> None:
    orders = store.orders()
    with store.fail("insert", times=1, errorCode=10107):  # the primary steps down between its parts
        met = await until_done(
            lambda: orders.bulk_write([UpdateMany(ALL, INCREMENT), InsertOne({"n": 5})]),
            Exception,
            2,
        )
    assert met[1:] == ["RetryRefusedError"]
    assert store.values() == [1, 1, 1]


async def test_one_that_the_server_refuses_at_once_may_be_repeated_when_that_is_mended(
    store: Store,
) -> None:
    orders = store.orders()
    find = {"$text": {"$search": "book"}}
    for write in (
        lambda: orders.update_many(find, INCREMENT),
        lambda: orders.bulk_write([UpdateMany(find, INCREMENT)]),
    ):
        assert len(set(await until_done(write, Exception, 2))) == 1  # the same error again
    store.real.create_index([("text", "text")])
    await done(orders.update_many(find, INCREMENT))


async def test_within_a_time_of_the_callers_the_same_is_refused(store: Store) -> None:
    orders = store.orders(timeoutMS=5_000)
    store.proxy.arm(store.name.encode())
    assert await until_done(lambda: orders.update_many(ALL, INCREMENT), Exception, 2) == REFUSED


async def test_another_thread_or_task_at_work_may_write_the_same(store: Store) -> None:
    orders = store.orders()
    turns: list[int] = []

    async def write(number: int) -> None:
        try:
            if number:
                await until(lambda: bool(turns))
                await done(orders.update_many(ALL, INCREMENT))
            else:
                await lose_one(store, orders)
        finally:
            turns.append(number)
        await until(lambda: len(turns) == 2)

    async def until(ready: Callable[[], bool]) -> None:
        while not ready():
            await store.pause(0.01)

    await store.api.at_once(write, 2)
    assert store.values() == [2, 2, 2]


async def test_after_a_minute_an_equal_write_is_another_one(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    orders = store.orders()
    await lose_one(store, orders)
    for seconds, errors in ((59.0, ["RetryRefusedError"]), (61.0, [])):
        later = time.monotonic() + seconds
        with monkeypatch.context() as patched:
            patched.setattr(
                refusals, "time", SimpleNamespace(monotonic=lambda: later, time=time.time)
            )  # noqa: B023 - called in this turn
            assert (
                await until_done(lambda: orders.update_many(ALL, INCREMENT), Exception, 1) == errors
            )


async def test_a_write_that_the_server_refused_may_be_made_again(store: Store) -> None:
    orders = store.orders()
    with store.fail("update", times=1, errorCode=10107):
        assert await until_done(lambda: orders.update_many(ALL, INCREMENT), Exception) == [
            "NotPrimaryError"
        ]
    assert store.values() == [1, 1, 1]


@pytest.mark.parametrize(
    "failure",
    [
        {"errorCode": 11601},
        {"writeConcernError": {"code": 64, "errmsg": "late", "errInfo": {"wtimeout": True}}},
    ],
    ids=["interrupted", "applied, but no majority yet"],
)
async def test_a_loop_does_not_repeat_what_may_have_begun(
    store: Store, failure: dict[str, Any]
) -> None:
    orders = store.orders()
    with store.fail("update", times=1, **failure):
        met = await until_done(lambda: orders.update_many(ALL, INCREMENT), Exception, 2)
    assert met[1:] == ["RetryRefusedError"]
