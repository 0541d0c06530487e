"""The index of failed writes changes no refusal, and keeps a healthy write's cost constant."""

import datetime as dt
import random
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass

import pytest
from bson import ObjectId
from pymongo import InsertOne, UpdateMany, UpdateOne
from pymongo.errors import BulkWriteError, PyMongoError

import saferetry
from saferetry._client.retry.guard import multi_write
from saferetry.errors import RetryRefusedError

REJECTED = UpdateOne({"_id": "text"}, {"$inc": {"n": 1}})
STEPS = 250


@pytest.fixture
def db(mongod, database_name, monkeypatch):
    monkeypatch.setattr(multi_write, "_failures", {})  # without those of other tests
    with saferetry.MongoClient(mongod.uri, w=1) as client:
        yield client[database_name]


def prepare(collection):
    collection.replace_one({"_id": "text"}, {"n": "text"}, upsert=True)


def draw_statement(draw, started):
    """Return a function that builds a statement anew, as each try of a retry loop does."""
    number, field = draw.randrange(3), draw.choice(["n", "m.k", "state"])
    stamp = draw.choice(
        [
            lambda: None,
            time.time,
            time.time_ns,
            lambda: dt.datetime.now(dt.UTC),
            lambda: dt.datetime.now(dt.UTC).isoformat(),
            lambda: started - 30,
            lambda: started - draw.choice([5_000, 10_000]),
            lambda: dt.datetime(2001 + 30 * number, 1, 1, tzinfo=dt.UTC),
        ]
    )
    return draw.choice(
        [
            lambda: InsertOne({"kind": number, "at": stamp()}),
            lambda: UpdateOne({"kind": number}, {"$inc": {field: 1}, "$set": {"at": stamp()}}),
            lambda: UpdateOne({"_id": number}, {"$inc": {field: number}}, upsert=True),
            lambda: UpdateOne({"kind": 0}, {"$push": {"log": {"_id": ObjectId(), "at": stamp()}}}),
            lambda: UpdateMany({"kind": number}, {"$inc": {field: 1}}),
        ]
    )


def draw_remedy(draw):
    """Return a call that may end a refusal."""
    query = draw.choice([{}, {"kind": draw.randrange(4)}, {"gone": None}])
    field = draw.choice(["n", "m", "state", "gone", "other"])
    return draw.choice(
        [
            *[lambda collection: collection.update_many(query, {"$unset": {field: 1}})] * 8,
            lambda collection: collection.delete_one({"kind": 3}),
            lambda collection: collection.delete_many({"kind": 1}),
            lambda collection: collection.drop(),
            lambda collection: collection.database.client.drop_database(collection.database),
        ]
    )


def outcomes_of(seed, db, clock):
    """Run a generated program of failing writes, repeats and remedies, in two threads."""
    draw, started = random.Random(seed), time.time()
    shared = [draw_statement(draw, started) for _ in range(6)]
    bulks = [
        shared[: draw.choice([0, 0, 1, 6])]
        + [draw_statement(draw, started) for _ in range(draw.randint(1, 2))]
        for _ in range(12)
    ]

    def step():
        collection = db[draw.choice("aaab")]
        prepare(collection)
        try:
            if draw.random() < 0.15:
                draw_remedy(draw)(collection)
            else:
                collection.bulk_write([*(build() for build in draw.choice(bulks)), REJECTED])
        except (RetryRefusedError, PyMongoError) as exc:
            return type(exc).__name__
        return "done"

    db.client.drop_database(db)
    clock.advance(200)
    outcomes = []
    with ThreadPoolExecutor(1) as other_thread:
        for _ in range(STEPS):
            clock.advance(draw.choice([0, 0, 0, 1, 4]))
            outcomes.append(other_thread.submit(step).result() if draw.random() < 0.2 else step())
    return outcomes


def look_at_every_failure(monkeypatch):
    """Replace each search of the index by one that returns all failures that it could."""

    def every(failures):
        return {each for by_key in failures.values() for found in by_key.values() for each in found}

    def recent(failures, _operation):
        return [each for each in every(failures) if multi_write.clock.monotonic() < each.expires]

    def with_namespaces(failures, namespaces, *_):
        return {each for each in every(failures) if each.namespaces == namespaces}

    searches = multi_write.failed_writes
    monkeypatch.setattr(searches, "has_any_in", lambda *_: True)
    monkeypatch.setattr(searches, "maybe_repeated_by", with_namespaces)
    monkeypatch.setattr(searches, "maybe_removed_by", recent)
    monkeypatch.setattr(searches, "maybe_reset_by", recent)


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(3))
def test_index_refuses_what_a_look_at_every_failure_refuses(db, driven_clock, monkeypatch, seed):
    outcomes = outcomes_of(seed, db, driven_clock)
    assert {"RetryRefusedError", "BulkWriteError", "done"} <= set(outcomes)
    look_at_every_failure(monkeypatch)
    assert outcomes == outcomes_of(seed, db, driven_clock)


def count_calls(call):
    """Return how many functions of the guard a call enters."""
    entered = []

    def note(frame, event, _argument):
        if event == "call" and "guard" in frame.f_code.co_filename:
            entered.append(frame.f_code.co_name)

    previous = sys.getprofile()
    sys.setprofile(note)
    try:
        call()
    finally:
        sys.setprofile(previous)
    return len(entered)


def writes_for(number):
    return [
        UpdateOne({"_id": 0}, {"$inc": {"n": number}, "$set": {"at": time.time()}}, upsert=True),
        InsertOne({"number": number}),
    ]


@pytest.mark.usefixtures("driven_clock")
def test_cost_of_a_healthy_write_does_not_grow_with_the_failures(db):
    def costs_after(numbers):
        for number in numbers:
            with pytest.raises(BulkWriteError):
                db.a.bulk_write([*writes_for(number), REJECTED])
        healthy_writes = [
            lambda: db.a.bulk_write([*writes_for(-1), UpdateOne({"_id": 0}, {"$inc": {"n": 1}})]),
            lambda: db.a.update_many({"_id": {"$in": [0]}}, {"$inc": {"n": 1}}),
            lambda: db.a.update_many({}, {"$set": {"seen": True}}),
            lambda: db.b.update_many({}, {"$set": {"n": 0}}),
            lambda: db.b.delete_many({"n": 0}),
        ]
        return list(map(count_calls, healthy_writes))

    prepare(db.a)
    assert costs_after(range(3)) == costs_after(range(3, 30))


def test_failures_are_refused_on_a_host_whose_clock_is_far_off(db, monkeypatch):
    now = 500_000_000.0
    monkeypatch.setattr("saferetry._base.clock.since_epoch", lambda: now)

    def write(number):
        update = UpdateOne({"_id": 0}, {"$inc": {"n": number}, "$set": {"at": now}}, upsert=True)
        with suppress(BulkWriteError):
            db.a.bulk_write([update, REJECTED])

    prepare(db.a)
    write(1)
    write(2)
    now += 1
    with pytest.raises(RetryRefusedError):
        write(1)


def test_a_thread_whose_hash_changes_is_refused_until_it_resets(db):
    errors = []

    @dataclass(unsafe_hash=True)
    class Loader(threading.Thread):
        attempts: int = 0

        def __post_init__(self):
            super().__init__()

        def load(self):
            self.attempts += 1
            try:
                db.a.bulk_write([*writes_for(1), REJECTED])
            except (BulkWriteError, RetryRefusedError) as exc:
                errors.append(type(exc))

        def run(self):
            self.load()
            self.load()
            db.a.update_many({"_id": 0}, {"$set": {"n": 0}})
            self.load()

    prepare(db.a)
    loader = Loader()
    loader.start()
    loader.join()
    assert errors == [BulkWriteError, RetryRefusedError, BulkWriteError]


def test_expired_failures_are_forgotten(db, driven_clock):
    prepare(db.a)
    with pytest.raises(BulkWriteError):
        db.a.bulk_write([*writes_for(1), REJECTED])
    driven_clock.advance(120)
    db.b.insert_many([{}])
    assert not multi_write._failures


@pytest.mark.parametrize(
    "remedy",
    [
        lambda db: db.a.update_many({"gone": None}, {"$set": {"gone": True}}),
        lambda db: db.client.drop_database(db),
    ],
    ids=["a new field", "a dropped database"],
)
def test_remedy_that_names_nothing_of_a_failure_ends_its_refusal(db, remedy):
    for _ in range(2):
        prepare(db.a)
        with pytest.raises(BulkWriteError):
            db.a.bulk_write([*writes_for(1), REJECTED])
        remedy(db)
