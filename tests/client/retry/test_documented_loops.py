"""Each row of the manual's table of retry loops."""

import time
import uuid
from contextlib import suppress

import pytest
from bson import Decimal128, ObjectId
from pymongo import DeleteMany, DeleteOne, InsertOne, UpdateMany, UpdateOne
from pymongo.errors import BulkWriteError

from tests.client.retry.loops import (
    DAY,
    INCREMENT,
    PAGE,
    START,
    claim,
    delete_scratch,
    in_new_thread,
    increment,
    now,
    outcome_of_loop,
    reports_in,
    update,
)
from tests.support.service import sync_only

NOTHING = {"state": "expired"}
UNPAID = {"a.paid": False}
PAY_LINES = {"$inc": {"lines.$[a].n": 1}, "$set": {"lines.$[a].paid": True}}


def with_lines(change, *array_filters, query=None):
    return lambda c: c.update_many(query or {}, change, array_filters=list(array_filters) or None)


def touch(condition, make_update):
    return update(lambda: INCREMENT | make_update(), lambda: {"at": condition})


def after(delete, write):
    return lambda c: (delete(c), write(c))


def merge(when_matched):
    return lambda c: c.aggregate(
        [{"$set": {"n": 1}}, {"$merge": {"into": c.name, "whenMatched": when_matched}}]
    )


def with_duplicate(request):
    def write(c):
        with suppress(BulkWriteError):
            c.bulk_write([request(), InsertOne({"_id": 0})])

    return write


# By the beginning of a row, tries of such a loop.
LOOPS = {
    "An adding update that leaves": [
        increment(),
        update(lambda: {"$push": {"log": 1}}),
        update(lambda: [{"$set": {"n": {"$add": ["$n", 1]}}}]),
        update(lambda: {**INCREMENT, "$set": {"at": now()}}),
        update(lambda: {"$push": {"log": {"_id": ObjectId(), "cents": 5}}}),
        update(lambda: {"$push": {"log": {"$each": [{"_id": ObjectId(), "at": now()}]}}}),
        increment(lambda: {"n": {"$gte": 0}}),
        touch({"$gte": START}, lambda: {"$set": {"at": now()}}),
        touch({"$gte": START.replace(tzinfo=None)}, lambda: {"$max": {"at": now()}}),
        touch({"$gte": START}, lambda: {"$currentDate": {"at": True}}),
        with_lines({"$inc": {"lines.$[a].n": 1}}, UNPAID),
        with_lines({"$inc": {"lines.$[a].n": 1}}, {"a.n": {"$gte": 0}}),
        with_lines({**INCREMENT, "$set": {"lines.$[a].paid": True}}, UNPAID),
        update(lambda: {"$inc": {"log.$[each]": 1}}, array_filters=[{"each": {"$ne": 7}}]),
        with_lines(PAY_LINES, {"a.paid": {"$in": [False, True]}}),
        with_lines(PAY_LINES, {"a.paid": {"$exists": True}}),
        with_lines(PAY_LINES, {"a": {"$ne": None}}),
        with_lines({"$inc": {"lines.$[a].n": 0, "lines.$[a].fee": 1}}, {"a.n": 1}),
        with_lines({**PAY_LINES, "$set": {"lines.$[a].paid": 1}}, {"a.paid": {"$ne": True}}),
        with_lines({"$inc": {"lines.$[a].n": 1, "lines.$[b].n": 1}}, {"a.n": 0}, {"b.n": 1}),
        update(
            lambda: PAY_LINES, array_filters=[UNPAID], collation={"locale": "en", "strength": 2}
        ),
        with_lines(PAY_LINES, {"$or": [UNPAID, {"a.n": {"$gte": 0}}]}),
        with_lines({"$inc": {"lines.$[a].n": 1}}, {**UNPAID, "$comment": "unpaid lines"}),
        update(lambda: {"$inc": {"log.$[each]": 1, "n": 1}}, array_filters=[{"each": 0}]),
        update(
            lambda: {**INCREMENT, "$push": {"log": {"$each": [], "$slice": -2}}},
            lambda: {"log": {"$exists": True}},
        ),
        update(lambda: {**INCREMENT, "$rename": {"t": "at"}}, lambda: {"at": {"$exists": True}}),
        after(lambda c: c.delete_many(NOTHING), increment()),
        after(lambda c: c.delete_one(NOTHING), increment()),
        after(lambda c: c.bulk_write([DeleteOne(NOTHING)]), increment()),
    ],
    "Inserts that get new ObjectIds": [
        lambda c: c.insert_many([{"sku": 1}]),
        lambda c: c.insert_many([{"sku": 1, "lines": [{"_id": ObjectId()}]}]),
    ],
    "An `update_many` that stops": [
        update(lambda: {"$addToSet": {"log": 7}}),
        update(lambda: {**INCREMENT, "$set": {"state": "paid"}}, lambda: {"state": "new"}),
        update(lambda: {**INCREMENT, "$unset": {"t": 1}}, lambda: {"t": 1}),
        update(lambda: {**INCREMENT, "$pull": {"log": 0}}, lambda: {"log": 0}),
        update(lambda: {**INCREMENT, "$set": {"t": 2}}, lambda: {"$nor": [{"t": {"$gte": 2}}]}),
        update(lambda: {**INCREMENT, "$rename": {"t": "z"}}, lambda: {"z": {"$exists": False}}),
        touch({"$lte": START}, lambda: {"$set": {"at": now()}}),
        update(lambda: {"$inc": {"log.$[each]": 1}}, array_filters=[{"each": 0}]),
        with_lines(PAY_LINES, UNPAID),
        with_lines({"$inc": {"lines.$[a].fee": 1}}, {"a.fee": {"$exists": False}}),
        with_lines({"$push": {"lines.$[a].tags": "sale"}}, {"a.tags": {"$ne": "sale"}}),
        update(lambda: {"$push": {"log": {"$each": [], "$slice": 0}}}),
        with_lines({"$push": {"lines": {"$each": (), "$sort": {"n": -1}, "$slice": -2}}}),
    ],
    "Any other `update_many`": [
        increment(lambda: {"at": {"$lt": now()}}),
        increment(lambda: {"at": {"$gte": now() - 9_999 * DAY, "$lt": now()}}),
        lambda c: c.update_many({}, INCREMENT, let={"at": now()}),
        update(lambda: {"$push": {"log": [5, now()]}}),
        update(lambda: {**INCREMENT, "$set": {"at": now() + DAY}}),
        update(lambda: {"$push": {"log": uuid.uuid4().hex}}),
        update(lambda: {"$push": {"log": now().strftime("%H:%M:%S.%f")}}),
        update(lambda: {"$addToSet": {"log": ObjectId()}}),
        update(lambda: {"$push": {"log": {"_id": ObjectId(), "line": {"_id": ObjectId()}}}}),
        after(delete_scratch, increment()),
        after(lambda c: c.delete_many(NOTHING), increment(upsert=True)),
        update(lambda: {"$set": {"state": "paid"}}, lambda: {"state": "new"}, upsert=True),
        with_lines({"$set": {"lines.$.paid": True}}, query={"lines.paid": False}),
        update(lambda: {**INCREMENT, "$push": {"log": 8}}, lambda: {"log": {"$ne": 7}}),
        update(lambda: {"$push": {"log": 8}}, lambda: {"log": 0}),
        update(lambda: {"$mul": {"t": 2}}, lambda: {"t": {"$ne": None}}),
        update(lambda: {**INCREMENT, "$set": {"t": 2}}, lambda: {"t": {"$exists": True}}),
        update(lambda: [{"$set": {"n": {"$cond": ["$closed", "$n", {"$add": ["$n", 1]}]}}}]),
        update(lambda: [{"$set": {"n": {"$min": [1_000, {"$add": ["$n", 1]}]}}}]),
        update(lambda: [{"$set": {"closed": {"$not": ["$closed"]}}}]),
        update(lambda: [{"$set": {"was": "$n", "n": 7}}]),
        lambda c: c.bulk_write([UpdateMany({}, {"$push": {"log": uuid.uuid4().hex}})]),
    ],
    "A `delete_many`, or": [
        update(lambda: {"$set": {"n": 5}, "$unset": {"t": 1}, "$pull": {"log": 0}}),
        update(lambda: [{"$set": {"n": {"$literal": "$5"}, "state": "paid"}}, {"$unset": "t"}]),
        lambda c: c.delete_many({"_id": {"$gt": 0}}),
        lambda c: c.bulk_write([DeleteMany({"_id": {"$gt": 0}})]),
    ],
    "A bulk write of replacements": [claim({"_id": 1})],
    "Inserts with the same `_id`s": [lambda c: c.insert_many([{"_id": 9}])],
    "An `update_many` whose filter has a new value": [
        increment(lambda: {"token": {"$ne": uuid.uuid4().hex}}),
        increment(lambda: {"$expr": {"$lt": ["$n", time.time()]}}),
        increment(lambda: {"n": {"$lt": Decimal128(str(time.time()))}}),
    ],
    "A write in `asyncio.to_thread`": [in_new_thread(increment())],
    "A bulk write without `UpdateMany`": [
        lambda c: c.insert_many([{"_id": uuid.uuid4().hex}]),
        lambda c: c.insert_many([{"expires": now() + DAY}]),
        after(delete_scratch, lambda c: c.insert_many([{"sku": 1}])),
    ],
    "A bulk write that selects other documents": [
        claim({"state": "new"}),
        lambda c: c.bulk_write([DeleteOne({"state": "new"})]),
    ],
    "A write that the server has rejected": [
        with_duplicate(lambda: UpdateOne({"_id": 1}, INCREMENT)),
        with_duplicate(lambda: InsertOne({"sku": 1})),
        with_duplicate(lambda: UpdateMany({}, {"$push": {"log": uuid.uuid4().hex}})),
    ],
    "A single-document method": [lambda c: c.update_one({"_id": 1}, INCREMENT)],
    "An aggregation with `$merge`": [merge([{"$set": {"n": {"$add": ["$n", "$$new.n"]}}}])],
}


def documented_outcomes():
    table = PAGE.read_text().partition("| The loop repeats |")[2].partition("\n\n")[0]
    rows = [line.split("|") for line in table.splitlines()[2:]]
    return {row[1].strip(): [cell.strip().replace("*", "") for cell in row[2:4]] for row in rows}


@sync_only
def test_harmless_pipeline_that_rounds_is_refused(store):
    store.direct.update_many({}, {"$set": {"n": 1.234}})
    rounded = {"$divide": [{"$trunc": {"$multiply": ["$n", 10]}}, 10]}
    assert outcome_of_loop(store, update(lambda: [{"$set": {"n": rounded}}])) == "Refused"


def test_each_row_has_its_loops():
    rows = documented_outcomes()
    assert len(rows) == len(LOOPS)
    assert all(map(str.startswith, rows, LOOPS, strict=True))


@sync_only
@pytest.mark.parametrize(
    ("row", "write"), [(row, write) for row, writes in LOOPS.items() for write in writes]
)
@pytest.mark.parametrize("refuses_repeats", [False, True], ids=["default", "refuse_repeats"])
def test_loop_ends_as_its_row_says(store, caplog, monkeypatch, row, write, refuses_repeats):
    monkeypatch.setenv("SAFERETRY_REFUSE_REPEATS", str(refuses_repeats))
    lines = [{"n": number, "paid": False} for number in range(3)]
    store.direct.update_many({}, {"$set": {"lines": lines}})
    [(by_default, with_setting)] = (
        each for text, each in documented_outcomes().items() if text.startswith(row)
    )
    outcome = outcome_of_loop(store, write, loses_reply="has rejected" not in row)
    if reports_in(caplog):
        outcome = "Reported, and " + outcome.removeprefix("Sent, and ").lower()
    differs = refuses_repeats and with_setting != "The same"
    assert outcome == (with_setting if differs else by_default)
