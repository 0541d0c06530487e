"""An `update_many` whose filter names one `_id` is resent like `update_one`."""

import re
import uuid
from contextlib import nullcontext
from datetime import UTC, datetime

import pytest
from bson import Decimal128, ObjectId, Regex
from pymongo import WriteConcern
from pymongo.errors import AutoReconnect, OperationFailure

import saferetry
from saferetry.errors import RetryRefusedError, may_have_been_applied
from tests.client.retry.loops import INCREMENT, reports_in
from tests.support import Fault, eventually
from tests.support.driving import done
from tests.support.encryption import auto_encryption
from tests.support.failpoints import hold_updates

ONE = {"_id": 1}
IDS = [
    ObjectId("0" * 24),
    "order 7",
    uuid.UUID(int=7),
    b"7",
    7.5,
    Decimal128("7"),
    datetime(2026, 1, 1, tzinfo=UTC),
    {"shop": 1, "order": 7},
]


def sent(store):
    """Return for each update whether it had `multi`, and whether it had a `txnNumber`."""
    commands = store.log.commands("update")
    return [(each["updates"][0]["multi"], "txnNumber" in each) for each in commands]


@pytest.mark.parametrize(
    "query",
    [
        ONE,
        {"_id": {"$eq": 1}},
        {"_id": 1, "n": {"$gte": 0}},
        {"$and": [{"n": {"$gte": 0}}, {"$and": [ONE]}]},
    ],
    ids=str,
)
async def test_lost_replies_are_overcome(store, caplog, query):
    store.lose_replies("update")
    result = await done(store.orders().update_many(query, INCREMENT))
    assert (result.matched_count, result.modified_count, store.values()) == (1, 1, [0, 1, 0])
    assert sent(store) == [(False, True)] * 4
    assert reports_in(caplog) == []


@pytest.mark.parametrize("_id", IDS, ids=lambda each: type(each).__name__)
async def test_upsert_by_any_kind_of_id(store, _id):
    orders = store.orders(uuidRepresentation="standard", tz_aware=True)
    store.lose_replies("update")
    result = await done(orders.update_many({"_id": _id}, INCREMENT, upsert=True))
    assert (result.upserted_id, sum(store.values())) == (_id, 1)


async def test_push_of_a_new_value_keeps_its_options(store):
    store.direct.update_one(ONE, {"$set": {"lines": [{"sku": 1, "log": []}, {"sku": 2}]}})
    push = {"$push": {"lines.$[line].log": (entry := uuid.uuid4().hex)}}
    options = {"array_filters": [{"line.sku": 1}], "hint": "_id_", "comment": "audit"}
    store.lose_replies("update")
    await done(store.orders().update_many(ONE, push, **options))
    assert store.values("lines")[1] == [{"sku": 1, "log": [entry]}, {"sku": 2}]


async def test_healthy_write_is_one_command_without_a_limit(store):
    await done(store.orders().update_many(ONE, INCREMENT))
    [command] = store.log.commands()
    assert "maxTimeMS" not in command


async def test_only_its_resends_have_a_limit(store):
    store.lose_replies("update", times=2)
    await done(store.orders().update_many(ONE, INCREMENT))
    assert ["maxTimeMS" in each for each in store.log.commands()] == [False, True, True]


@pytest.mark.parametrize("case", ["repeatable", "encryption", "timeoutMS"])
async def test_other_features_do_not_prevent_the_resend(store, database_name, case):
    options = {
        "encryption": {"auto_encryption_opts": auto_encryption(database_name)},
        "timeoutMS": {"timeoutMS": 60_000},
    }
    orders = store.orders(**options.get(case, {}))
    store.lose_replies("update")
    with saferetry.repeatable() if case == "repeatable" else nullcontext():
        await done(orders.update_many(ONE, INCREMENT))
    assert store.values() == [0, 1, 0]


@pytest.mark.parametrize(
    "query",
    [
        {"_id": {"$in": ["a", "b"]}},
        {"_id": {"$gte": "a"}},
        {"_id": re.compile(".")},
        {"_id": Regex(".")},
        {"$or": [{"_id": "a"}, {"_id": "b"}]},
        {"$nor": [ONE], "owner._id": 1},
    ],
    ids=str,
)
async def test_filter_that_can_match_several_documents_updates_all(store, query):
    store.direct.insert_many({"_id": name, "owner": ONE} for name in "ab")
    result = await done(store.orders().update_many(query, INCREMENT))
    assert (result.modified_count, sent(store)) == (2, [(True, False)])


async def test_collation_can_make_several_ids_equal(store):
    store.direct.insert_many({"_id": name} for name in "aA")
    collation = {"locale": "en", "strength": 2}
    result = await done(store.orders().update_many({"_id": "a"}, INCREMENT, collation=collation))
    assert result.modified_count == 2


async def test_writes_that_are_sent_unchanged(store):
    orders = store.orders()
    client = orders.database.client
    session = client.start_session()
    await done(orders.update_many(ONE, {"$set": {"state": "paid"}}))
    await done(orders.update_many(ONE, INCREMENT, session=session))
    await done(session.end_session())
    await done(store.orders(retryWrites=False).update_many(ONE, INCREMENT))
    await done(client.local[store.name].update_many(ONE, INCREMENT))
    await done(orders.with_options(write_concern=WriteConcern(w=0)).update_many(ONE, INCREMENT))
    assert sent(store) == [(True, False)] * 5


async def test_standalone_gets_it_unchanged(api, standalone, log, database_name):
    counters = api.client(standalone.uri, log)[database_name].counters
    await done(counters.update_many(ONE, INCREMENT, upsert=True))
    [command] = log.commands("update")
    assert (command["updates"][0]["multi"], "txnNumber" in command) == (True, False)


async def test_time_series_whose_ids_can_repeat_rejects_it_as_with_pymongo(store, database_name):
    readings = store.admin[database_name].create_collection(
        "readings", timeseries={"timeField": "at", "metaField": "sensor"}
    )
    readings.insert_many({**ONE, "at": datetime.now(UTC), "sensor": {"n": 0}} for _ in range(2))
    for collection in (readings, store.client()[database_name].readings):
        with pytest.raises(OperationFailure, match="time-series"):
            await done(collection.update_many(ONE, {"$inc": {"sensor.n": 1}}))


async def test_repeat_is_refused_after_an_outage_beyond_the_budget(store, driven_clock):
    orders = store.orders(retry_ms=50)
    store.lose_replies("update", times=1_000)
    with pytest.raises(AutoReconnect) as caught:
        await done(orders.update_many(ONE, INCREMENT))
    assert may_have_been_applied(caught.value)
    assert "once or not at all" in caught.value.__notes__[0]
    store.proxy.recover()
    with pytest.raises(RetryRefusedError):
        await done(orders.update_many(ONE, INCREMENT))
    assert store.values() == [0, 1, 0]


async def test_equal_write_after_a_successful_resend_is_new_work(store, caplog):
    orders = store.orders()
    store.lose_replies("update")
    for _ in range(2):
        await done(orders.update_many(ONE, INCREMENT))
    assert (store.values(), reports_in(caplog)) == ([0, 2, 0], [])


async def test_write_that_waits_for_its_connection_gets_a_new_txn_number(store, login):
    orders = store.orders(**login, maxIdleTimeMS=1)  # so that each command needs a new connection
    await done(orders.update_many(ONE, INCREMENT))
    await store.sleep(0.01)
    with store.fail("saslContinue", times=2, errorCode=18):
        await done(orders.update_many(ONE, INCREMENT))
    assert (store.values(), sent(store)) == ([0, 2, 0], [(False, True)] * 2)


@pytest.mark.both_runners
async def test_next_write_does_not_wait_for_a_cancelled_one(store):
    orders = store.orders()
    store.proxy.follow(
        lambda command, _frame: (
            Fault("delay", on_hit=store.interrupt) if command == "update" else None
        )
    )
    with hold_updates(store.admin, orders.full_name):
        await store.run_until_interrupted(lambda: orders.update_many(ONE, INCREMENT))
        await done(orders.insert_one({"_id": 3}))
        update, insert = store.log.commands("update", "insert")
        assert update["lsid"] != insert["lsid"]
    eventually(lambda: store.values() == [0, 1, 0, None])
    with pytest.raises(RetryRefusedError):
        await done(orders.update_many(ONE, INCREMENT))
