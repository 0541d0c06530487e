"""Sinks with repeated keys get through a lost reply, or say what the application can do."""

import datetime as dt

import pytest
from bson.codec_options import DEFAULT_CODEC_OPTIONS
from pymongo import DeleteOne, ReplaceOne, UpdateOne
from pymongo.errors import AutoReconnect

from saferetry._client.driver.bulk import Namespace, WriteOperation
from saferetry._client.retry.resend import no_ops
from saferetry._client.retry.resend.document_keys import chains_by_key, keys_of
from saferetry._client.retry.resend.gaps import History, UnsettledGapError, plan_for_pieces
from tests.support.driving import done
from tests.support.store import short_backoff

__all__ = ["short_backoff"]

STORED, NEW = 1, 101
NOON = dt.datetime(2026, 1, 1, 12)  # noqa: DTZ001 - as the driver returns it
HOUR = dt.timedelta(hours=1)
FIELDS = {"a": 1, "b": {"x": 1}, "at": NOON, "tags": ["x"]}


def upsert(update, key=STORED):
    return lambda **options: UpdateOne({"k": key}, update, upsert=True, **options)


def replace(fields, key=STORED):
    return lambda **options: ReplaceOne({"k": key}, {"k": key, **fields}, upsert=True, **options)


def delete(key):
    return lambda **options: DeleteOne({"k": key}, **options)


def set_if_newer(at, a):
    query = {"k": STORED, "$or": [{"at": {"$lt": at}}, {"at": {"$exists": False}}]}
    return lambda **options: UpdateOne(query, {"$set": {"at": at, "a": a}}, **options)


def keep_newer(at):
    newer = {"$cond": [{"$lt": ["$at", at]}, {"$mergeObjects": ["$$ROOT", {"at": at}]}, "$$ROOT"]}
    return upsert([{"$replaceWith": newer}])


def create_or_set(a, created, key):
    return upsert({"$set": {"a": a}, "$setOnInsert": {"created": created}}, key)


# In each, a statement changes nothing, and a later one changes its document.
SINKS = {
    "whole $set": [upsert({"$set": FIELDS}), upsert({"$set": {**FIELDS, "a": 2}})],
    "partial $set": [upsert({"$set": FIELDS}), upsert({"$set": {"a": 2, "b.y": 2}})],
    "replacements": [replace(FIELDS), replace({"a": 2})],
    "$inc beside $set": [upsert({"$set": {"a": 1}}), upsert({"$inc": {"n": 1}})],
    "$max and $addToSet": [
        upsert({"$max": {"a": 0}, "$addToSet": {"tags": "x"}}),
        upsert({"$max": {"a": 2}, "$addToSet": {"tags": "y"}}),
    ],
    "$setOnInsert": [
        create_or_set(a, created, key)
        for key in (STORED, NEW)
        for created, a in enumerate((1, 1, 2))
    ],
    "change feed": [
        replace(FIELDS),
        delete(NEW),
        upsert({"$set": {"a": 2}, "$unset": {"b": 1}}),
        upsert({"$set": {"a": 1}}, NEW),
        upsert({"$set": {"a": 1}}, NEW),
        delete(NEW),
        delete(NEW),
        upsert({"$set": {"b": 1}}, NEW),
    ],
    "newer wins": [set_if_newer(NOON - HOUR, 2), set_if_newer(NOON + HOUR, 3)],
}
PIPELINES = [keep_newer(NOON - HOUR), keep_newer(NOON + HOUR)]


@pytest.fixture
def sharded(service, shard):
    shard("c")
    for name in ("c", "unsharded"):
        service.plain_db[name].insert_one({"k": STORED, **FIELDS})
    return service.db.c


def contents(collection):
    return collection.find({}, {"_id": 0}).sort("k").to_list()


@pytest.mark.parametrize("sink", SINKS.values(), ids=SINKS)
async def test_sink_gets_through_a_lost_reply(service, sharded, sink):
    expected = service.plain_db.unsharded.bulk_write([request() for request in sink])
    service.proxy.arm(b"txnNumber")
    if service.plain_db.client.server_info()["versionArray"][0] < 8:
        write = sharded.bulk_write([request() for request in sink])
    else:  # one command, also with deletes
        write = service.client.bulk_write([each(namespace=sharded.full_name) for each in sink])
    result = await done(write)
    assert contents(service.plain_db.c) == contents(service.plain_db.unsharded)
    assert (service.proxy.hits, result.modified_count) == (1, expected.modified_count)


async def test_newer_version_within_a_range_gets_through_a_lost_reply(service, sharded):
    requests = [
        UpdateOne({"k": STORED, "a": {"$gte": 0, "$lt": version}}, {"$set": {"a": version}})
        for version in (1, 2)
    ]
    service.proxy.arm(command="update")
    await done(sharded.bulk_write(requests))
    assert service.stored("a") == [2]


async def test_condition_in_an_expression_is_not_assumed_to_hold(service, sharded):
    requests = [
        UpdateOne({"k": STORED}, {"$set": {"a": 1}}),
        UpdateOne({"k": STORED, "$expr": {"$lt": ["$a", "$at"]}}, {"$set": {"a": 2}}),
    ]
    service.proxy.arm(command="update")
    with pytest.raises(AutoReconnect, match="rolled back on its shard"):
        await done(sharded.bulk_write(requests))
    assert service.stored("a") == [2]


async def test_pipelines_get_through_only_if_unsharded_or_unordered(service, sharded):
    requests = [request() for request in PIPELINES]
    service.proxy.arm(b"txnNumber")
    await done(service.db.unsharded.bulk_write(requests))
    service.proxy.arm(b"txnNumber")
    with pytest.raises(AutoReconnect, match=r"rolled back.*may not be safe.*@app\.once"):
        await done(sharded.bulk_write(requests))
    service.proxy.arm(b"txnNumber")
    await done(
        sharded.bulk_write([keep_newer(NOON)(), keep_newer(NOON + 2 * HOUR)()], ordered=False)
    )
    assert contents(service.plain_db.unsharded)[0]["at"] == NOON + HOUR
    assert contents(service.plain_db.c)[0]["at"] == NOON + 2 * HOUR


@pytest.mark.usefixtures("sharded")
async def test_command_that_mongos_may_split_counts_as_sharded(service, monkeypatch):
    monkeypatch.setattr(no_ops, "_PIECE_SIZE", 100)
    service.proxy.arm(b"txnNumber")
    with pytest.raises(AutoReconnect, match="rolled back"):
        await done(service.db.unsharded.bulk_write([request() for request in PIPELINES]))


async def test_sharded_collection_on_one_shard_counts_as_sharded(service, admin):
    admin.admin.command("shardCollection", service.db.c.full_name, key={"k": 1})
    service.plain_db.c.insert_one({"k": STORED, **FIELDS})
    service.proxy.arm(b"txnNumber")
    with pytest.raises(AutoReconnect, match="rolled back"):
        await done(service.db.c.bulk_write([request() for request in PIPELINES]))


async def test_error_says_when_the_write_may_be_sent_again(service, sharded):
    requests = [upsert({"$set": {"b.x": 1}})(), upsert({"$unset": {"b.x": 1}})()]
    service.proxy.arm(b"txnNumber")
    with pytest.raises(AutoReconnect, match=r"rolled back.*again is safe.*@app\.once"):
        await done(sharded.bulk_write(requests))
    await done(sharded.bulk_write(requests))
    assert contents(service.plain_db.c)[0]["b"] == {}


async def test_later_command_that_cannot_be_encoded_does_not_hide_the_outcome(service, sharded):
    requests = [
        upsert({"$set": {"b.x": 1}})(),
        upsert({"$unset": {"b.x": 1}})(),
        delete(object())(),
    ]
    service.proxy.arm(command="update")
    with pytest.raises(AutoReconnect, match=r"rolled back.*may not be safe"):
        await done(sharded.bulk_write(requests))
    assert service.stored("b") == [{}]


def plan(statements, *histories):
    writes = [
        WriteOperation("update" if "u" in each else "insert", Namespace("d", "c"), each)
        for each in statements
    ]
    chains = chains_by_key(keys_of(writes, DEFAULT_CODEC_OPTIONS))
    found = [History(executed, set()) for executed in histories]
    return plan_for_pieces(writes, chains, found, DEFAULT_CODEC_OPTIONS)


SET = {"q": {"k": 1}, "u": {"$set": {"a": 1}}}
INSERT = {"_id": 7, "k": 1}


@pytest.mark.parametrize(
    "other",
    [
        {"q": {"k": 1}, "u": {"$ofALaterServer": {"b": 1}}},
        {**SET, "sort": {"at": 1}},
    ],
    ids=["unknown operator", "sort"],
)
def test_statement_that_the_rule_does_not_know_is_never_moved_or_passed(other):
    assert plan([SET, SET], {1}) == {0: None}
    for statements in ([other, SET], [SET, other]):
        with pytest.raises(UnsettledGapError):
            plan(statements, {1})


def test_condition_may_select_another_document_with_the_same_key():
    cheap, dear = ({**SET, "q": {"k": 1, "price": {bound: 5}}} for bound in ("$lt", "$gt"))
    with pytest.raises(UnsettledGapError):
        plan([cheap, dear], {1})


def test_gap_is_not_resent_after_a_statement_whose_condition_it_would_have_changed():
    close = {"q": {"k": 1}, "u": {"$set": {"open": False}}}
    charge = {"q": {"k": 1}, "u": {"$inc": {"balance": -1}}}
    assert plan([close, charge], {1})[0].statement == close
    with pytest.raises(UnsettledGapError):
        plan([close, {**charge, "q": {"k": 1, "open": True}}], {1})


def test_insert_is_resent_unchanged_after_another_with_the_same_key():
    first = {"_id": 6, "k": 1}
    assert plan([first, INSERT, SET], {1})[0].statement == first


@pytest.mark.parametrize(
    "statements",
    [
        [{**SET, "upsert": True}, INSERT],
        [{**SET, "q": {"k": 1, "_id": {"$gt": 5}}}, INSERT],
        [SET, {"k": 1}],
    ],
    ids=["upsert", "condition on _id", "_id left to the server"],
)
def test_gap_is_resent_after_an_insert_only_if_it_can_spare_the_new_document(statements):
    assert plan([SET, INSERT], {1})[0].statement["q"] == {"k": 1, "_id": {"$ne": 7}}
    with pytest.raises(UnsettledGapError):
        plan(statements, {1})


def test_plan_does_not_outlive_evidence_that_was_rolled_back():
    both = {**SET, "u": {"$set": {"a": 2, "b": 2}}}
    assert plan([both, SET], {1})[0].statement["u"] == {"$set": {"b": 2}}
    assert plan([both, SET], {1}, set()) == {}
    with pytest.raises(UnsettledGapError):
        plan([both, SET], {1}, {0})  # only a part of the first has been applied
