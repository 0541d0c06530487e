"""The caller's own retry of a bulk write that may have taken effect.

Like a retry loop, the lambdas rebuild their operations for each attempt.
"""

from __future__ import annotations

import asyncio
import os
import time
import uuid
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from typing import Any

import bson
import pytest
import tenacity
from bson import ObjectId
from bson.raw_bson import RawBSONDocument
from pymongo import (
    DeleteMany,
    DeleteOne,
    InsertOne,
    ReplaceOne,
    UpdateMany,
    UpdateOne,
    WriteConcern,
)
from pymongo.errors import AutoReconnect, BulkWriteError, PyMongoError

import saferetry
from saferetry._base.deadline import Deadline
from saferetry._client.retry.guard import multi_write, write_comparison
from saferetry._client.retry.loop import RetryLoop
from saferetry.errors import RetryRefusedError
from tests.support import PATIENCE, Fault
from tests.support.driving import done
from tests.support.faults import allow_unfired
from tests.support.service import async_only
from tests.support.sessions import entered
from tests.support.store import Store, retry_in_caller

INCREMENT = {"$inc": {"n": 1}}
WRITES = ("insert", "update", "delete")
Write = Callable[[Any], Any]


def now() -> datetime:
    return datetime.now(UTC)


def each(model: Callable[[int], Any]) -> Write:
    """Return a function that makes a bulk write with an operation for each of three numbers."""
    return lambda c: c.bulk_write([model(number) for number in range(3)])


def increments() -> list[UpdateOne]:
    return [UpdateOne({"_id": key}, {**INCREMENT, "$set": {"at": now()}}) for key in range(3)]


async def attempt(write: Callable[[], Any]) -> list[str]:
    return await retry_in_caller(write, Exception, attempts=1)


async def fail_after_sending(store: Store, write: Write) -> Any:
    """Lose replies until a client gives up on the write, and return that client's collection."""
    orders = store.orders(retry_ms=0)
    store.lose_replies(*WRITES, times=100)
    assert await attempt(lambda: write(orders)) == ["AutoReconnect"]
    store.proxy.recover()
    store.log.clear()
    return orders


async def assert_refused(store: Store, write: Callable[[], Any]) -> None:
    store.log.clear()
    with pytest.raises(RetryRefusedError, match=r"saferetry\.repeatable\(\).*@app\.once\(\)"):
        await done(write())
    assert store.log.names() == []


NOT_IDEMPOTENT: dict[str, Write] = {
    "$inc": lambda c: c.bulk_write(increments()),
    "unordered": lambda c: c.bulk_write(increments(), ordered=False),
    "one operation": lambda c: c.bulk_write(increments()[:1]),
    "upserts with $inc": each(lambda k: UpdateOne({"sku": k}, INCREMENT, upsert=True)),
    "$push of the time in nanoseconds": each(
        lambda k: UpdateOne({"_id": k}, {"$push": {"log": time.time_ns()}})
    ),
    "$inc beside a restated key": each(
        lambda k: UpdateOne({"sku": k}, {**INCREMENT, "$set": {"sku": k}}, upsert=True)
    ),
    "$inc beside a neighbour of the key": each(
        lambda k: UpdateOne({"m.id": k}, {**INCREMENT, "$set": {"m.name": "a"}}, upsert=True)
    ),
    "$inc beside a delete": lambda c: c.bulk_write([DeleteOne({"_id": 9}), *increments()]),
    "equal inserts": lambda c: c.insert_many({"sku": 1} for _ in range(3)),
    "inserts with a time in whole seconds": each(
        lambda k: InsertOne({"sku": k, "at": int(time.time())})
    ),
    "inserts": each(lambda k: InsertOne({"sku": k, "at": now()})),
    "insert_many": lambda c: c.insert_many({"sku": k, "at": now()} for k in range(3)),
    "insert_many without ids": lambda c: c.insert_many([RawBSONDocument(bson.encode({"sku": 1}))]),
}
IDS = [uuid.uuid4().hex for _ in range(3)]
IDEMPOTENT: dict[str, Write] = {
    "$set by _id": each(lambda k: UpdateOne({"_id": k}, {"$set": {"at": now()}}, upsert=True)),
    "$set of whole documents by key": each(
        lambda k: UpdateOne({"sku": k}, {"$set": {"sku": k, "at": now()}}, upsert=True)
    ),
    "$set of one key several times": each(
        lambda k: UpdateOne({"sku": 1}, {"$set": {"sku": 1, "n": k}}, upsert=True)
    ),
    "$set by a nested key": each(
        lambda k: UpdateOne({"item.sku": k}, {"$set": {"item": {"sku": k, "n": 1}}}, upsert=True)
    ),
    "$setOnInsert by key": each(
        lambda k: UpdateOne({"sku": {"$eq": k}}, {"$setOnInsert": {"sku": k}}, upsert=True)
    ),
    "replacements by _id": each(lambda k: ReplaceOne({"_id": k}, {"at": now()}, upsert=True)),
    "replacements by a compound _id": each(
        lambda k: ReplaceOne({"_id": {"shop": 1, "sku": k}}, {"n": 1}, upsert=True)
    ),
    "replacements by key": each(
        lambda k: ReplaceOne({"shop": 1, "sku": k}, {"shop": 1, "sku": k, "n": 1}, upsert=True)
    ),
    "deletes by _id": each(lambda k: DeleteOne({"_id": k})),
    "$inc guarded by an offset": each(
        lambda k: UpdateOne({"_id": 1, "t": {"$lt": k + 5}}, {**INCREMENT, "$set": {"t": k + 5}})
    ),
    "$inc guarded by a marker": each(
        lambda k: UpdateOne({"_id": 1, "seen": {"$ne": k}}, {**INCREMENT, "$push": {"seen": k}})
    ),
    "$inc guarded by a version": each(
        lambda k: UpdateOne({"_id": k, "t": 1}, {"$inc": {"n": 1, "t": 1}})
    ),
    "inserts with the same ids": each(lambda k: InsertOne({"_id": k + 10, "at": now()})),
    "insert_many with the same random ids": lambda c: c.insert_many({"_id": key} for key in IDS),
    "upserts by a nested key that set its neighbour": each(
        lambda k: UpdateOne({"m.id": k}, {"$set": {"m.name": "a"}}, upsert=True)
    ),
    "a replacement of everything": lambda c: c.bulk_write([DeleteMany({}), InsertOne({"sku": 1})]),
    "all kinds": lambda c: c.bulk_write(
        [
            UpdateOne({"sku": 1}, {"$set": {"t": 2}}, upsert=True),
            DeleteOne({"_id": 0}),
            InsertOne({"_id": 9, "sku": 2}),
        ]
    ),
}
EARLIER_IDS = [ObjectId() for _ in range(3)]
BATCHES: dict[str, Callable[[Any, int], Any]] = {
    "other documents": lambda c, k: c.bulk_write([UpdateOne({"_id": k}, INCREMENT)]),
    "other amounts": lambda c, k: c.bulk_write([UpdateOne({"_id": 1}, {"$inc": {"n": k}})]),
    "more operations": lambda c, k: c.bulk_write([UpdateOne({"_id": 1}, INCREMENT)] * k),
    "another offset": lambda c, k: c.bulk_write(
        [UpdateOne({"_id": 1}, {**INCREMENT, "$set": {"offset": k}})]
    ),
    "another event beside the same $inc": lambda c, k: c.bulk_write(
        [InsertOne({"_id": f"event-{k}"}), UpdateOne({"_id": 1}, INCREMENT)]
    ),
    "other variables": lambda c, k: c.bulk_write(
        [UpdateOne({"$expr": {"$eq": ["$_id", "$$key"]}}, INCREMENT)], let={"key": k}
    ),
    "other inserts": lambda c, k: c.insert_many([{"sku": k}]),
    "events with UUIDs": lambda c, _: c.insert_many([{"_id": str(uuid.uuid4()), "sku": 1}]),
    "events with another process's ObjectIds": lambda c, _: c.insert_many(
        [{"_id": ObjectId(ObjectId().binary[:4] + os.urandom(8)), "sku": 1}]
    ),
    "events with ObjectIds from before the failure": lambda c, k: c.insert_many(
        [{"_id": EARLIER_IDS[k], "sku": 1}]
    ),
    "events with times from before the failure": lambda c, k: c.insert_many(
        [{"sku": 1, "at": time.time() - 30 + k}]
    ),
    "events that are only a time": lambda c, _: c.insert_many([{"at": now()}]),
    "events that only their times tell apart": lambda c, _: c.insert_many(
        {"type": "click", "at": now()} for _ in range(3)
    ),
    "the lines of another order": lambda c, _: c.insert_many([{"order": ObjectId(), "sku": 1}]),
    "a push of another document's id": lambda c, _: c.bulk_write(
        [UpdateOne({"_id": 1}, {"$push": {"inbox": {"message": ObjectId()}}})]
    ),
    "a push of an element from before the failure": lambda c, k: c.bulk_write(
        [UpdateOne({"_id": 1}, {"$push": {"inbox": {"_id": EARLIER_IDS[k]}}})]
    ),
    "a later time in the filter": lambda c, _: c.bulk_write(
        [UpdateOne({"due": {"$lt": now()}}, INCREMENT)]
    ),
    "another collection": lambda c, k: c[str(k)].bulk_write(increments()),
    "chunks of another GridFS file": lambda c, _: c.chunks.insert_many(
        [{"files_id": ObjectId(), "n": 0, "data": b"x"}]
    ),
}


@pytest.mark.parametrize("write", NOT_IDEMPOTENT.values(), ids=NOT_IDEMPOTENT)
async def test_non_idempotent_bulk_is_refused(store: Store, write: Write) -> None:
    orders = await fail_after_sending(store, write)
    await assert_refused(store, lambda: write(orders))


@pytest.mark.parametrize("write", IDEMPOTENT.values(), ids=IDEMPOTENT)
async def test_idempotent_bulk_is_sent_again_and_adds_no_effect(store: Store, write: Write) -> None:
    def contents(collection: Any) -> list[str]:
        return sorted(map(str, collection.find({}, {"_id": 0, "at": 0})))

    control = store.direct.control
    control.insert_many(store.direct.find())
    write(control)
    orders = await fail_after_sending(store, write)
    assert await attempt(lambda: write(orders)) in ([], ["BulkWriteError"])  # duplicate `_id`s
    assert contents(store.direct) == contents(control)


@pytest.mark.parametrize("write", BATCHES.values(), ids=BATCHES)
async def test_different_batch_is_sent(store: Store, write: Callable[[Any, int], Any]) -> None:
    orders = await fail_after_sending(store, lambda c: write(c, 1))
    assert (await done(write(orders, 2))).acknowledged


async def test_documents_that_keep_their_generated_ids_may_be_inserted_again(store: Store) -> None:
    documents = [{"sku": 1}, {"sku": 2}]  # the driver adds the `_id`s to these objects
    orders = await fail_after_sending(store, lambda c: c.insert_many(documents))
    assert await attempt(lambda: orders.insert_many(documents)) == ["BulkWriteError"]
    await assert_refused(store, lambda: orders.insert_many([{"sku": 1}, {"sku": 2}]))


async def test_raw_document_without_an_id_does_not_repeat_one_that_had_an_id(store: Store) -> None:
    order = {"state": "imported"}
    orders = await fail_after_sending(store, lambda c: c.insert_many([dict(order)]))
    await done(orders.insert_many([RawBSONDocument(bson.encode(order))]))
    assert store.direct.count_documents(order) == 2


async def test_single_write_and_successful_bulk_may_be_repeated(store: Store) -> None:
    orders = await fail_after_sending(store, lambda c: c.update_one({"_id": 0}, INCREMENT))
    await done(orders.update_one({"_id": 0}, INCREMENT))
    store.lose_replies("update", times=1)
    for _ in range(2):
        await done(orders.bulk_write(increments()))
    assert store.values() == [4, 2, 2]


async def test_tenacity_loop_ends_with_the_refusal_when_the_budget_is_spent(store: Store) -> None:
    orders = store.orders(retry_ms=300, socketTimeoutMS=None)

    async def write() -> None:
        await done(orders.bulk_write(increments()))

    retrying = tenacity.retry(
        retry=tenacity.retry_if_exception_type(PyMongoError),
        stop=tenacity.stop_after_attempt(3),
        before_sleep=lambda _: store.proxy.recover(),
    )
    store.lose_replies("update", times=10_000)
    with pytest.raises(RetryRefusedError):
        await done(retrying(store.api.function(write))())
    assert store.values() == [1, 1, 1]


@pytest.mark.parametrize("ordered", [True, False])
@pytest.mark.parametrize("failure", [{"errorCode": 13}, {"closeConnection": True}], ids=str)
async def test_mixed_bulk_is_refused_whole_if_its_last_command_failed(
    store: Store, ordered: bool, failure: dict[str, Any]
) -> None:
    orders = store.orders(retry_ms=0)

    def write() -> Any:
        requests = [InsertOne({"n": 7}), *increments(), DeleteOne({"_id": 9})]
        return orders.bulk_write(requests, ordered=ordered)

    with store.fail("delete", **failure), pytest.raises(PyMongoError):
        await done(write())
    await assert_refused(store, write)
    assert store.values() == [1, 1, 1, 7]


async def test_bulk_that_a_deadline_cuts_halfway_is_refused(store: Store) -> None:
    orders = store.orders()
    await done(orders.find_one())
    slow = UpdateOne({"_id": 2, "$where": "sleep(20000) || true"}, INCREMENT)
    with pytest.raises(PyMongoError), Deadline(2):
        await done(orders.bulk_write([*increments(), slow]))
    await assert_refused(store, lambda: orders.bulk_write([*increments(), slow]))
    assert store.values() == [1, 1, 1]


@pytest.mark.parametrize("options", [{"retry_ms": 0}, {"timeoutMS": 20_000}], ids=str)
@pytest.mark.parametrize(
    "failure",
    [{"errorCode": 50}, {"writeConcernError": {"code": 50, "errmsg": "late"}}],
    ids=["command error", "write concern error"],
)
async def test_bulk_is_refused_after_a_time_limit(
    store: Store, options: dict[str, Any], failure: dict[str, Any]
) -> None:
    orders = store.orders(**options)
    with store.fail("update", **failure), pytest.raises(PyMongoError):
        await done(orders.bulk_write(increments()))
    await assert_refused(store, lambda: orders.bulk_write(increments()))


@pytest.mark.parametrize("ordered", [True, False])
async def test_bulk_that_bad_data_stopped_halfway_is_refused(store: Store, ordered: bool) -> None:
    store.direct.update_one({"_id": 1}, {"$set": {"n": "text"}})
    orders = store.orders()
    with pytest.raises(BulkWriteError):
        await done(orders.bulk_write(increments(), ordered=ordered))
    await assert_refused(store, lambda: orders.bulk_write(increments(), ordered=ordered))


@pytest.mark.parametrize("ordered", [True, False])
async def test_bulk_that_met_only_duplicates_is_sent_again(store: Store, ordered: bool) -> None:
    orders = store.orders()

    def write() -> Any:
        requests = [InsertOne({"_id": 9}), *increments(), InsertOne({"_id": 1})]
        return orders.bulk_write(requests, ordered=ordered)

    assert await retry_in_caller(write, Exception, 2) == ["BulkWriteError"] * 2


@pytest.mark.parametrize("ordered", [True, False])
async def test_bulk_whose_error_shows_that_no_increment_ran_is_sent_again(
    store: Store, ordered: bool
) -> None:
    orders = store.orders()
    invalid = UpdateOne({"_id": 0}, {"$inc": {"state": 1}})
    unreached = increments() if ordered else []

    def write() -> Any:
        return orders.bulk_write([InsertOne({"sku": 1}), invalid, *unreached], ordered=ordered)

    assert await retry_in_caller(write, Exception, 2) == ["BulkWriteError"] * 2


async def test_duplicates_beside_a_write_concern_error_are_no_complete_account(
    store: Store,
) -> None:
    orders = store.orders(retry_ms=0)

    def write() -> Any:
        return orders.insert_many([{"sku": 1}, {"_id": 1}], ordered=False)

    late = {"code": 64, "errmsg": "late", "errInfo": {"wtimeout": True}}
    with store.fail("insert", writeConcernError=late), pytest.raises(BulkWriteError):
        await done(write())
    await assert_refused(store, write)


def load(collection: Any) -> Any:
    return collection.insert_many({"sku": sku} for sku in range(3))


REMOVALS: dict[str, Write] = {
    "delete_many": lambda c: c.delete_many({"sku": {"$exists": True}}),
    "delete_one": lambda c: c.delete_one({"sku": 0}),
    "a bulk of deletes": each(lambda k: DeleteOne({"sku": k})),
    "drop": lambda c: c.drop(),
    "rename": lambda c: c.rename("failed_load"),
    "the drop command": lambda c: c.database.command("drop", c.name),
    "drop_database": lambda c: c.database.client.drop_database(c.database.name),
}


@pytest.mark.parametrize("remove", REMOVALS.values(), ids=REMOVALS)
async def test_failure_is_forgotten_with_the_documents_of_its_collection(
    store: Store, database_name: str, remove: Write
) -> None:
    orders = await fail_after_sending(store, lambda c: load(c.database.client[database_name].rows))
    client = orders.database.client
    rows, unrelated = client[database_name].rows, client[f"{database_name}_2"].rows
    await done(unrelated.insert_one({}))
    await done(remove(unrelated))
    store.admin.drop_database(unrelated.database.name)
    await done(client[database_name].other.drop())
    await assert_refused(store, lambda: load(rows))
    await done(remove(rows))
    await done(load(rows))


@pytest.mark.parametrize(
    ("write", "unrelated", "related"),
    [
        (load, lambda c: c.delete_one({"_id": 0}), lambda c: c.delete_many({"sku": {"$gte": 0}})),
        (
            lambda c: c.bulk_write(increments()),
            lambda c: c.delete_many({"_id": 9}),
            lambda c: c.delete_many({}),
        ),
    ],
    ids=["inserts", "$inc"],
)
async def test_another_thread_ends_the_refusal_only_by_starting_afresh(
    store: Store, write: Write, unrelated: Write, related: Write
) -> None:
    orders = await fail_after_sending(store, write)
    with saferetry.MongoClient(store.proxy.uri()) as client:
        await asyncio.to_thread(unrelated, client.shop[store.name])
        await assert_refused(store, lambda: write(orders))
        await asyncio.to_thread(related, client.shop[store.name])
    assert (await done(write(orders))).acknowledged


@pytest.mark.parametrize(
    "write",
    [load, each(lambda k: UpdateOne({"sku": k}, INCREMENT, upsert=True))],
    ids=["inserts", "upserts"],
)
async def test_load_that_never_arrived_may_follow_a_delete_that_finds_nothing(
    store: Store, write: Write
) -> None:
    orders = store.orders(retry_ms=0)
    store.proxy.arm(b"sku", mode="cut", times=100)
    assert await attempt(lambda: write(orders)) == ["AutoReconnect"]
    store.proxy.recover()
    assert (await done(orders.delete_many({"sku": {"$exists": True}}))).deleted_count == 0
    await done(write(orders))
    assert store.values("sku").count(None) == len(store.values()) - 3


async def test_delete_that_finds_nothing_does_not_cancel_one_that_did(store: Store) -> None:
    orders = await fail_after_sending(store, lambda c: c.update_many({}, INCREMENT))
    await done(orders.delete_many({"t": 2}))
    await assert_refused(store, lambda: orders.update_many({}, INCREMENT))
    for _ in range(2):
        await done(orders.delete_many({"t": 1}))
    await done(orders.update_many({}, INCREMENT))


async def test_unacknowledged_delete_may_have_removed_something(store: Store) -> None:
    orders = await fail_after_sending(store, lambda c: c.update_many({}, INCREMENT))
    await done(orders.with_options(write_concern=WriteConcern(w=0)).delete_many({"t": 1}))
    await done(orders.update_many({}, INCREMENT))


async def test_repetition_is_sent_only_inside_repeatable(store: Store) -> None:
    orders = await fail_after_sending(store, lambda c: c.bulk_write(increments()))
    with saferetry.repeatable():
        await done(orders.bulk_write(increments()))
    await assert_refused(store, lambda: orders.bulk_write(increments()))
    assert store.values() == [2, 2, 2]


async def test_failure_inside_repeatable_is_neither_resent_nor_remembered(store: Store) -> None:
    with saferetry.repeatable():
        orders = await fail_after_sending(store, lambda c: c.update_many({}, INCREMENT))
    assert store.values() == [1, 1, 1]
    await done(orders.update_many({}, INCREMENT))


@async_only
async def test_retry_under_wait_for_is_refused(store: Store) -> None:
    orders = store.orders()
    await orders.find_one()
    sent = asyncio.Event()
    loop = asyncio.get_running_loop()
    store.proxy.arm(
        command="insert", mode="drop_reply", on_hit=partial(loop.call_soon_threadsafe, sent.set)
    )
    first = asyncio.ensure_future(load(orders))
    await sent.wait()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(first, 0.01)
    await assert_refused(store, lambda: asyncio.wait_for(load(orders), PATIENCE))


async def test_unrelated_bulk_is_ruled_out_by_its_first_statement(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    orders = await fail_after_sending(store, load)
    digested = []
    monkeypatch.setattr(write_comparison, "_digest", lambda value, _: digested.append(value))
    await done(orders.insert_many({"sku": sku} for sku in range(4)))
    assert digested == []
    await done(orders.insert_many({"sku": sku} for sku in range(10, 13)))
    assert {value[-1]["sku"] for value in digested} == {10}


@pytest.mark.parametrize("code", [13, 10107])
async def test_bulk_that_the_server_always_rejected_is_sent_again(store: Store, code: int) -> None:
    orders = store.orders(retry_ms=300, socketTimeoutMS=None)
    with store.fail("update", errorCode=code), pytest.raises(PyMongoError):
        await done(orders.bulk_write(increments()))
    await done(store.orders().bulk_write(increments()))
    assert store.values() == [1, 1, 1]


async def test_rejected_resend_does_not_vouch_for_the_first_send(store: Store) -> None:
    orders = store.orders(retry_ms=0)
    write = partial(orders.bulk_write, increments(), ordered=False)
    rejection = store.fail("update", errorCode=2)
    store.proxy.arm(command="update", on_hit=rejection.__enter__)
    try:
        with pytest.raises(PyMongoError):
            await done(write())
    finally:
        rejection.__exit__(None, None, None)
    await assert_refused(store, write)


@pytest.mark.parametrize(
    "first", [UpdateOne({"_id": 0}, {"$inc": {"state": 1}}), InsertOne({"n": {1, 2}})]
)
async def test_bulk_whose_first_operation_is_invalid_gets_its_own_error_again(
    store: Store, first: Any
) -> None:
    orders = store.orders()
    errors = await retry_in_caller(lambda: orders.bulk_write([first, *increments()]), Exception, 2)
    assert errors in (["BulkWriteError"] * 2, ["InvalidDocument"] * 2)


@pytest.mark.deadline_may_pass_first
async def test_bulk_that_never_got_a_connection_is_sent_again(store: Store) -> None:
    store.proxy.arm(mode="refuse_hello")
    orders = store.orders(serverSelectionTimeoutMS=400)
    assert await attempt(lambda: orders.bulk_write(increments())) == ["ServerSelectionTimeoutError"]
    store.proxy.recover()
    await done(store.orders().bulk_write(increments()))
    assert store.values() == [1, 1, 1]


async def test_refusal_does_not_wait_for_the_end_of_an_outage(store: Store) -> None:
    await fail_after_sending(store, lambda c: c.bulk_write(increments()))
    store.proxy.arm(mode="refuse_hello")
    orders = store.orders(serverSelectionTimeoutMS=400)
    await assert_refused(store, lambda: orders.bulk_write(increments()))
    store.proxy.recover()
    allow_unfired()  # the call ends before it needs a server


async def test_bulk_that_was_interrupted_while_awaiting_its_reply_is_refused(store: Store) -> None:
    orders = store.orders()
    store.proxy.arm(command="update", mode="drop_reply", on_hit=store.interrupt)
    await store.run_until_interrupted(lambda: orders.bulk_write(increments()))
    await assert_refused(store, lambda: orders.bulk_write(increments()))


async def test_bulk_that_was_interrupted_between_resends_is_refused(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    def wait_for_interruption(*_: object) -> Any:
        store.interrupt()
        yield lambda: store.api.function(store.sleep)(30)

    monkeypatch.setattr(RetryLoop, "_wait_for_server", wait_for_interruption)
    orders = store.orders()
    store.lose_replies("update")
    await store.run_until_interrupted(lambda: orders.bulk_write(increments()))
    await assert_refused(store, lambda: orders.bulk_write(increments()))


@pytest.mark.parametrize(
    "write",
    [
        lambda c, session: c.bulk_write(increments(), session=session),
        lambda c, session: c.bulk_write([UpdateMany({}, INCREMENT)], session=session),
        lambda c, session: c.update_many({}, INCREMENT, session=session),
    ],
    ids=["retryable", "not retryable", "update_many"],
)
@pytest.mark.parametrize("retry_writes", [True, False])
async def test_write_on_an_explicit_session_is_refused(
    store: Store, write: Callable[[Any, Any], Any], retry_writes: bool
) -> None:
    orders = store.orders(retry_ms=0, retryWrites=retry_writes)
    async with entered(orders.database.client.start_session()) as session:
        store.lose_replies("update", times=100)
        with pytest.raises(AutoReconnect):
            await done(write(orders, session))
        store.proxy.recover()
        await assert_refused(store, lambda: write(orders, session))
    assert store.values() == [1, 1, 1]


async def test_bulk_of_an_aborted_transaction_is_sent_again(store: Store) -> None:
    orders = store.orders()

    async def write(session: Any) -> None:
        await done(orders.bulk_write(increments(), session=session))

    store.proxy.follow(
        lambda name, _: Fault("close") if name == "update" and not store.proxy.hits else None
    )
    async with entered(orders.database.client.start_session()) as session:
        await done(session.with_transaction(store.api.function(write)))
    assert (store.log.sends("update"), store.values()) == (2, [1, 1, 1])


async def test_time_that_ages_between_attempts_does_not_hide_the_repetition(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    started = time.time()
    times = [started - age for age in range(0, 600, 10)]  # of a backlog's messages
    requests = [UpdateOne({"_id": 1}, {"$push": {"log": at}}) for at in times]
    orders = await fail_after_sending(store, lambda c: c.bulk_write(requests))
    monkeypatch.setattr("saferetry._base.clock.since_epoch", lambda: started + 59)
    await assert_refused(store, lambda: orders.bulk_write(requests))


async def test_successful_bulk_is_not_analysed(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    orders = await fail_after_sending(store, lambda c: c.other.bulk_write(increments()))
    monkeypatch.setattr(multi_write, "writes_of", None)
    assert (await done(orders.bulk_write(increments()))).modified_count == 3
