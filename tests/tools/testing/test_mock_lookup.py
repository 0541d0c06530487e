"""The mock finds a document by its `_id` without a scan, and with the results of one."""

import datetime as dt
import itertools
from unittest import mock
from uuid import UUID

import mongomock.filtering
import mongomock.store
import pytest
from bson import Int64, ObjectId
from freezegun import freeze_time
from pymongo.errors import DuplicateKeyError, OperationFailure

from saferetry import App
from saferetry.testing import MockClient

NOON = dt.datetime(2027, 1, 1, 12, 0, 0, 123_456, dt.UTC)
IDS = [
    "b",
    3.0,
    Int64(2),
    "a",
    None,
    NOON,
    ObjectId(b"twelve bytes"),
    UUID(int=7),
    {"shop": 1, "order": {"year": 2027}},
    {"at": NOON},
]


@pytest.fixture
def client():
    return MockClient(uuidRepresentation="standard")


def test_a_lookup_returns_what_a_scan_returns_in_the_same_order(client):
    rows = client.shop.rows
    rows.insert_many({"_id": each, "n": number} for number, each in enumerate(IDS))
    wanted = [*IDS, 2, 3, "c", {"shop": 1}]
    conditions = [*wanted, *({"$in": list(pair)} for pair in itertools.product(wanted, repeat=2))]
    for condition, rest in itertools.product([*conditions, {"$in": []}], [{}, {"n": {"$gt": 1}}]):
        query = {"_id": condition, **rest}
        assert rows.find(query).to_list() == rows.find({"$and": [query]}).to_list(), query


def test_an_invalid_filter_raises_although_its_id_is_missing(client):
    client.shop.rows.insert_one({"_id": 1})
    with pytest.raises(OperationFailure, match="unknown"):
        client.shop.rows.find_one({"n": {"$bigger": 1}, "_id": 2})


def test_the_work_of_a_call_does_not_grow_with_the_records(client):
    @App("shop", client).once(key="order")
    def place(order):
        client.shop.orders.update_one({"_id": order}, {"$inc": {"n": 1}}, upsert=True)

    def documents_checked(order):
        filterer, store = mongomock.filtering._filterer_inst, mongomock.store.CollectionStore
        with (
            mock.patch.object(filterer, "apply", wraps=filterer.apply) as filters,
            mock.patch.object(store, "_value_meets_expiry", return_value=False) as expiries,
        ):
            place(order)
            place(order)
        return filters.call_count, expiries.call_count

    place(0)
    early = documents_checked(1)
    for order in range(2, 50):
        place(order)
    assert documents_checked(50) == early


def test_an_expired_document_is_neither_found_nor_a_duplicate(client):
    locks = client.shop.locks
    locks.create_index("at", expireAfterSeconds=60)
    with freeze_time(NOON) as clock:
        locks.insert_many({"_id": name, "at": NOON} for name in "abc")
        with pytest.raises(DuplicateKeyError):
            locks.insert_one({"_id": "a"})
        clock.tick(61)
        assert locks.find_one("a") is None
        locks.insert_one({"_id": "b"})
        assert locks.find().to_list() == [{"_id": "b"}]


def test_a_call_runs_again_once_its_record_has_expired(client):
    @App("shop", client).once(key="order")
    def place(order):
        client.shop.orders.insert_one({"order": order})

    place(1)
    with freeze_time(dt.datetime.now(dt.UTC) + dt.timedelta(days=15)):
        place(1)
    assert client.shop.orders.count_documents({}) == 2


def test_a_cursor_still_skips_and_limits(client):
    rows = client.shop.rows
    rows.insert_many({"_id": number} for number in range(5))
    cursors = [rows.find(), rows.find().skip(3), rows.find().limit(2), rows.find()[1:3]]
    found = [[row["_id"] for row in cursor] for cursor in cursors]
    assert found == [[0, 1, 2, 3, 4], [3, 4], [0, 1], [1, 2]]


@pytest.mark.parametrize("looks", range(1, 4))
def test_a_document_may_expire_during_a_handlers_write(client, looks):
    locks = client.shop.locks
    locks.create_index("at", expireAfterSeconds=60)
    start = dt.datetime.now(dt.UTC).replace(tzinfo=None)
    locks.insert_one({"_id": "a", "at": start})

    @App("shop", client).once(key="owner")
    def take(owner):
        later = itertools.repeat(start + dt.timedelta(seconds=61))
        with mock.patch("mongomock.utcnow", side_effect=itertools.chain([start] * looks, later)):
            return locks.update_one({"_id": "a"}, {"$set": {"owner": owner}}).matched_count

    assert take("me") == locks.count_documents({"owner": "me"})
