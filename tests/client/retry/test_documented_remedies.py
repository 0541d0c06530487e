"""Each remedy in the manual's table of retry loops, followed literally after a failed try."""

import re
import uuid
from contextlib import contextmanager, suppress
from unittest import mock

import pytest
from bson import ObjectId
from pymongo import InsertOne, UpdateOne
from pymongo.errors import AutoReconnect, BulkWriteError, WriteError

from saferetry import App, repeatable
from saferetry.errors import RetryRefusedError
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

pytestmark = sync_only
TESTED_REMEDIES = set()


def follows(remedy):
    """Note that a test follows the remedy that begins with these words."""
    TESTED_REMEDIES.add(remedy)
    return lambda test: test


@contextmanager
def failing_try(store):
    """Let the server apply the block's first write command, and lose its replies."""
    store.lose_replies("insert", "update", "aggregate")
    with pytest.raises(AutoReconnect):
        yield
    store.proxy.recover()


@pytest.fixture
def orders(store):
    """The collection through a client that gives up at once, as it would after a long outage."""
    return store.orders(retry_ms=0)


@pytest.fixture
def insert_missing():
    source = PAGE.read_text().partition('title="inserts.py"')[2].partition("```")[0]
    names = {}
    exec(source, names)
    return names["insert_missing"]


@pytest.mark.usefixtures("api")  # for the module's mark
def test_each_remedy_has_a_test():
    table = PAGE.read_text().partition("| The loop repeats |")[2].partition("\n\n")[0]
    remedies = {line.split("|")[4].strip(" [") for line in table.splitlines()[2:]}
    listed = PAGE.read_text().partition("## Make an update safe")[2].partition("\n## ")[0]
    remedies |= {
        each[0].upper() + each[1:] for each in re.findall(r"^- .*?, (.*)", listed, re.MULTILINE)
    }
    untested = {each for each in remedies if not each.startswith(tuple(TESTED_REMEDIES))}
    assert untested == {""}


@follows("Finish the write")
@pytest.mark.parametrize(
    ("query", "other_changes"),
    [
        ({}, dict),
        ({}, lambda: {"$set": {"at": now()}}),
        ({}, lambda: {"$push": {"log": {"_id": ObjectId()}}}),
        ({"at": {"$gte": START}}, lambda: {"$set": {"at": now()}}),
    ],
)
def test_a_refused_update_can_be_finished_by_id(store, orders, query, other_changes):
    store.direct.update_many({}, {"$set": {"at": START}})
    store.direct.update_one({"_id": 1}, {"$set": {"n": "stops the update halfway"}})
    with pytest.raises(WriteError):
        orders.update_many(query, INCREMENT | other_changes())
    store.direct.update_one({"_id": 1}, {"$set": {"n": 0}})
    with pytest.raises(RetryRefusedError):
        orders.update_many(query, INCREMENT | other_changes())
    assert store.values() == [1, 0, 0]

    unchanged = orders.distinct("_id", {"n": 0})
    orders.update_many({"_id": {"$in": unchanged}}, INCREMENT | other_changes())
    assert store.values() == [1, 1, 1]


def store_only_the_first_two(store, insert):
    """Fail an insert after its first command. PyMongo normally splits only very large ones."""
    with mock.patch("pymongo.hello.Hello.max_write_batch_size", 2), failing_try(store):
        insert()
    assert store.direct.distinct("sku") == [0, 1]


def test_ignoring_the_error_of_an_ordered_repeat_loses_documents(store, orders):
    documents = [{"sku": sku} for sku in range(5)]
    store_only_the_first_two(store, lambda: orders.insert_many(documents))
    with suppress(BulkWriteError):
        orders.insert_many(documents)
    assert store.direct.distinct("sku") == [0, 1]


@follows("Build the documents before the loop, and [insert the missing ones]")
@follows("Insert the missing ones")
@pytest.mark.parametrize("own_id", [dict, lambda: {"_id": uuid.uuid4().hex}])
@pytest.mark.parametrize("unique", [False, True])
def test_the_recipe_completes_a_partial_insert(store, orders, insert_missing, own_id, unique):
    store.direct.delete_many({})
    store.direct.create_index("sku", unique=unique)
    documents = [{"sku": sku, **own_id()} for sku in range(5)]
    store_only_the_first_two(store, lambda: insert_missing(orders, documents))
    insert_missing(orders, documents)
    assert sorted(store.values("sku")) == [0, 1, 2, 3, 4]


@pytest.mark.parametrize(("keeps_ids", "stored"), [(False, [0, 0, 1]), (True, [0, 1])])
def test_a_batch_that_has_grown_is_stored_once_only_if_it_keeps_its_ids(
    store, orders, insert_missing, keeps_ids, stored
):
    store.direct.delete_many({})
    flushed = [{"sku": 0}]
    with failing_try(store):
        insert_missing(orders, flushed)
    insert_missing(orders, [*(flushed if keeps_ids else [{"sku": 0}]), {"sku": 1}])
    assert sorted(store.values("sku")) == stored


def test_the_recipe_raises_if_another_index_rejects_a_document(store, orders, insert_missing):
    store.direct.create_index("sku", unique=True, sparse=True)
    with pytest.raises(BulkWriteError):
        insert_missing(orders, [{"_id": 0}, {"sku": 7}, {"sku": 7}])


def test_the_recipe_raises_after_a_write_concern_error(store, orders, insert_missing):
    timeout = {"code": 64, "errmsg": "timed out", "errInfo": {"wtimeout": True}}
    with store.fail("insert", writeConcernError=timeout), pytest.raises(BulkWriteError):
        insert_missing(orders, [{"_id": 0}])


@follows("Read the clock before the loop")
@follows("Build the write before the loop")
@pytest.mark.parametrize(
    ("query", "change"),
    [
        ({"at": {"$lt": START + DAY}}, INCREMENT),
        ({}, {**INCREMENT, "$set": {"at": now() + DAY}}),
        ({}, {"$push": {"log": uuid.uuid4().hex}}),
    ],
)
def test_an_update_from_before_the_loop_is_refused(store, query, change):
    assert outcome_of_loop(store, lambda orders: orders.update_many(query, change)) == "Refused"


@follows("Use `repeatable()`")
def test_a_repeatable_update_is_neither_reported_nor_refused(store, caplog, monkeypatch):
    def write(orders):
        with repeatable():
            orders.update_many({}, {"$addToSet": {"log": 7}})

    monkeypatch.setenv("SAFERETRY_REFUSE_REPEATS", "true")
    assert outcome_of_loop(store, write) == "Sent, and harmless"
    assert not reports_in(caplog)


@follows("Put the loop inside the thread")
def test_a_loop_inside_the_thread_is_refused(store, orders):
    def loop(orders):
        with failing_try(store):
            orders.update_many({}, INCREMENT)
        orders.update_many({}, INCREMENT)

    with pytest.raises(RetryRefusedError):
        in_new_thread(loop)(orders)
    assert store.values() == [1, 1, 1]


@follows("Delete before the loop")
@pytest.mark.parametrize(
    "write", [increment(), increment(upsert=True), lambda orders: orders.insert_many([{"n": 3}])]
)
def test_a_repeat_is_refused_if_the_delete_precedes_the_loop(store, orders, write):
    delete_scratch(orders)
    with failing_try(store):
        write(orders)
    with pytest.raises(RetryRefusedError):
        write(orders)
    assert sum(store.values()) == 3


@follows("Resend only the operations that never ran, and rejected ones that you have corrected")
@pytest.mark.parametrize("ordered", [True, False])
def test_the_rest_of_a_rejected_bulk_write_can_be_sent(store, orders, ordered):
    requests = [
        UpdateOne({"_id": 0}, INCREMENT),
        InsertOne({"_id": 1, "n": 7}),
        UpdateOne({"_id": 2}, INCREMENT),
    ]
    with pytest.raises(BulkWriteError) as caught:
        orders.bulk_write(requests, ordered=ordered)
    (rejected,) = caught.value.details["writeErrors"]
    never_ran = requests[rejected["index"] + 1 :] if ordered else []
    orders.bulk_write([InsertOne({"_id": 3, "n": 7}), *never_ran], ordered=ordered)
    assert store.values() == [1, 0, 1, 7]


@follows("Choose the `_id` before the loop, and add it to the filter")
def test_a_claim_of_a_chosen_job_takes_no_second_one(store):
    job = store.direct.find_one({"state": "new"})
    write = claim({"state": "new", "_id": job["_id"]})
    assert outcome_of_loop(store, write) == "Sent, and harmless"
    assert store.values("state") == ["run", "new", "new"]


@follows("Let the update store the value that the filter excludes")
def test_an_update_that_stores_its_marker_is_applied_once(store):
    write = update(lambda: {**INCREMENT, "$push": {"log": 7}}, lambda: {"log": {"$ne": 7}})
    assert outcome_of_loop(store, write) == "Sent, and harmless"
    assert store.values() == [1, 1, 1]


@follows("Filter only by fields that the update leaves alone")
def test_an_upsert_that_still_matches_its_result_inserts_once(store):
    write = update(lambda: {"$set": {"state": "paid"}}, lambda: {"order": 7}, upsert=True)
    assert outcome_of_loop(store, write) == "Sent, and harmless"
    assert store.direct.count_documents({"order": 7}) == 1


@follows("Select the element by its ID")
def test_a_positional_update_of_a_chosen_element_takes_no_second_one(store):
    lines = [{"id": number, "paid": False} for number in range(2)]
    store.direct.update_many({}, {"$set": {"lines": lines}})
    write = update(lambda: {"$set": {"lines.$.paid": True}}, lambda: {"lines.id": 0})
    assert outcome_of_loop(store, write) == "Sent, and harmless"


@follows("Filter by the state before the change")
def test_a_pipeline_that_leaves_its_filter_copies_the_old_value_once(store):
    write = update(lambda: [{"$set": {"was": "$state", "state": "paid"}}], lambda: {"state": "new"})
    assert outcome_of_loop(store, write) == "Sent, and harmless"
    assert store.values("was") == ["new"] * 3


@follows("Use a handler")
def test_a_handler_applies_a_pipeline_once(store, database_name):
    orders = store.orders()
    app = App("shop", orders.database.client, database=database_name)

    @app.once(key="payout")
    def credit(payout):
        orders.update_many({}, [{"$set": {"n": {"$min": [1_000, {"$add": ["$n", 1]}]}}}])

    store.lose_replies("update", "commitTransaction", times=1)
    credit("payout-7")
    credit("payout-7")
    assert store.proxy.hits
    assert store.values() == [1, 1, 1]


@follows("Drop the loop")
def test_the_client_applies_a_single_update_once(store):
    store.lose_replies("update", times=2)
    store.orders().update_one({"_id": 1}, INCREMENT)
    assert store.proxy.hits
    assert store.values() == [0, 1, 0]


@follows('Compute each total from all its data, old and new, and store it with `whenMatched: "m')
def test_a_recomputed_total_keeps_earlier_sales_and_other_fields(store, orders, database_name):
    totals = store.admin[database_name].totals
    totals.insert_one({"_id": "pen", "sold": 5, "name": "Blue pen"})
    store.direct.insert_many([{"item": "pen", "n": 5, "day": 1}, {"item": "pen", "n": 2, "day": 2}])
    pipeline = [
        {"$match": {"item": "pen"}},
        {"$group": {"_id": "$item", "sold": {"$sum": "$n"}}},
        {"$merge": {"into": {"db": database_name, "coll": "totals"}, "whenMatched": "merge"}},
    ]
    with failing_try(store):
        orders.aggregate(pipeline)
    orders.aggregate(pipeline)
    assert totals.find_one() == {"_id": "pen", "sold": 7, "name": "Blue pen"}
