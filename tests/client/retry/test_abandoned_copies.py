"""The repeat of a multi-document write waits while the server is running its earlier copy."""

import datetime as dt
import time
from contextlib import ExitStack, nullcontext

import pymongo
import pytest
from bson.errors import InvalidDocument
from pymongo import DeleteOne, InsertOne, UpdateMany
from pymongo.errors import ExecutionTimeout, NetworkTimeout

import saferetry
from saferetry._base import clock
from saferetry._client.retry.guard import abandoned
from saferetry.errors import RetryRefusedError
from saferetry.kafka import Budget
from tests.support import PATIENCE, eventually, wait_until_idle
from tests.support.clock import shorten_backoff
from tests.support.driving import done
from tests.support.encryption import auto_encryption
from tests.support.failpoints import hold_updates
from tests.support.store import Store

pytestmark = pytest.mark.usefixtures("patient_handshakes", "driven_clock")

CLOSE = {"$set": {"state": "closed"}}
DAY = dt.datetime(2020, 1, 1, tzinfo=dt.UTC)
NEXT_DAY = DAY + dt.timedelta(days=1)


@pytest.fixture(autouse=True)
def few_lookups(monkeypatch, short_backoff):
    shorten_backoff(monkeypatch, 8, "OPERATION")
    monkeypatch.setattr(abandoned, "copies", {})


@pytest.fixture
def orders(store):
    """A collection whose updates stay in the server until the test ends."""
    with hold_updates(store.admin, store.direct.full_name):
        yield store.orders(socketTimeoutMS=100)


async def time_out(store, write, *arguments):
    """Return the error of a write, once the server is running every update that was sent."""
    with pytest.raises(NetworkTimeout) as raised:
        await done(write(*arguments))
    eventually(lambda: len(store.running()) >= store.log.sends("update"))
    return raised.value


@pytest.mark.parametrize("server", ["mongod", "standalone"])
async def test_repeat_is_sent_whole_once_the_copy_has_ended(
    api, proxy, request, server, monkeypatch
):
    def end_copy(_seconds):
        assert store.log.sends("update") == 1
        release()
        wait_until_idle(admin, store.app_name)

    requests = [UpdateMany({}, CLOSE), DeleteOne({"_id": 0}), InsertOne({"_id": 3, "state": "new"})]
    mongod = request.getfixturevalue(server)
    with pymongo.MongoClient(mongod.uri) as admin, ExitStack() as stack:
        store = Store(api, proxy(target_port=mongod.port), admin)
        release = stack.enter_context(hold_updates(admin, store.direct.full_name))
        await time_out(store, store.orders(socketTimeoutMS=100).bulk_write, requests)
        monkeypatch.setattr(clock, "sleep", end_copy)
        monkeypatch.setattr(clock, "sleep_async", end_copy)
        # With one connection, the lookups get through only if the waiting call holds none.
        await done(store.orders(maxPoolSize=1).bulk_write(requests))
        assert store.values("state") == ["closed", "closed", "new"]
    assert store.log.names() == ["update", "aggregate", "aggregate", "update", "delete", "insert"]
    assert not abandoned.copies


async def test_update_by_id_is_waited_for_although_its_resend_was_answered(store):
    """The resend waits for the first send's session, until the server stops it at its limit."""
    add_tag = {"_id": 1}, {"$addToSet": {"tags": "sale"}}
    orders = store.orders(socketTimeoutMS=500, retry_ms=1)
    with hold_updates(store.admin, orders.full_name):
        with pytest.raises(NetworkTimeout):
            await done(orders.update_many(*add_tag))
        sends = store.log.sends("update")
        with pytest.raises(NetworkTimeout, match="waiting for an earlier copy"):
            await done(orders.update_many(*add_tag))
    assert store.log.sends("update") == sends


async def test_wait_has_no_limit_without_a_socket_timeout(store, driven_clock, monkeypatch):
    def wait_a_minute(_seconds):
        assert store.log.sends("update") == 1
        driven_clock.advance(60)
        if driven_clock.now - began >= 300:
            release()
            wait_until_idle(store.admin, store.app_name)

    orders = store.orders(socketTimeoutMS=0)
    with hold_updates(store.admin, store.direct.full_name) as release:
        await time_out(store, store.orders(socketTimeoutMS=100).update_many, {}, CLOSE)
        began = driven_clock.now
        monkeypatch.setattr(clock, "sleep", wait_a_minute)
        monkeypatch.setattr(clock, "sleep_async", wait_a_minute)
        await done(orders.update_many({}, CLOSE))
    assert driven_clock.now - began == 300
    assert store.values("state") == ["closed"] * 3


@pytest.mark.parametrize(
    ("limit", "seconds"),
    [(nullcontext, 20), (lambda: Budget(10), 10), (lambda: pymongo.timeout(50), 50)],
    ids=["retry budget", "deadline", "timeout"],
)
async def test_wait_ends_with_a_timeout_and_a_note(store, orders, driven_clock, limit, seconds):
    await time_out(store, orders.update_many, {}, CLOSE)
    driven_clock.now = time.monotonic()  # a deadline also caps the driver's timeout for a lookup
    with limit():
        error = await time_out(store, orders.update_many, {}, CLOSE)
    assert "nothing was sent, because the server is still running" in error.__notes__[0]
    assert 0.8 * seconds <= sum(driven_clock.waits) <= seconds
    assert store.log.sends("update") == 1


@pytest.mark.parametrize(
    ("first", "second", "sends"),
    [
        ({"at": {"$lt": DAY}}, {"at": {"$lt": NEXT_DAY}}, 1),
        ({"$or": [{"n": {"$gt": 1, "$lte": 5}}]}, {"$or": [{"n": {"$gt": 1, "$lte": 5.5}}]}, 1),
        ({"at": {"$lt": NEXT_DAY}}, {"at": {"$lt": DAY}}, 2),
        ({"at": {"$lt": DAY}}, {"at": {"$lt": "2021"}}, 2),
        ({"n": {"$gte": 0, "$lt": 5}}, {"n": {"$gte": 5, "$lt": 10}}, 2),
        ({"n": {"$not": {"$lt": 5}}}, {"n": {"$not": {"$lt": 6}}}, 2),
        ({"tenant": 1}, {"tenant": 2}, 2),
    ],
    ids=["risen", "nested", "fallen", "other type", "moved window", "negated", "other tenant"],
)
async def test_only_an_upper_bound_may_have_risen(store, orders, first, second, sends):
    await time_out(store, orders.update_many, first, CLOSE)
    await time_out(store, orders.update_many, second, CLOSE)
    assert store.log.sends("update") == sends


async def test_repeat_with_a_new_time_still_waits_an_hour_later(
    store, orders, driven_clock, monkeypatch
):
    monkeypatch.setattr(clock, "since_epoch", lambda: DAY.timestamp() + driven_clock.now)
    for _ in range(2):
        await time_out(store, orders.update_many, {}, {"$set": {"at": clock.since_epoch()}})
        driven_clock.advance(3600)
    assert store.log.sends("update") == 1


async def test_other_work_is_sent_without_a_lookup(store, orders):
    async def other_caller(_number):
        await time_out(store, orders.update_many, {}, CLOSE)

    await time_out(store, orders.update_many, {}, CLOSE)
    await time_out(store, orders.update_many, {}, {"$set": {"state": "open"}})
    unreplicated = orders.with_options(write_concern=pymongo.WriteConcern(w=1))
    await time_out(store, unreplicated.update_many, {}, CLOSE)
    with saferetry.repeatable():
        await time_out(store, orders.update_many, {}, CLOSE)
    await store.api.run_concurrently(other_caller, 1)
    assert store.log.names() == ["update"] * 5


async def test_increment_is_refused_and_later_counts_as_new_work(store, orders, driven_clock):
    await time_out(store, orders.update_many, {}, {"$inc": {"n": 1}})
    with pytest.raises(RetryRefusedError):
        await done(orders.update_many({}, {"$inc": {"n": 1}}))
    driven_clock.advance(61)
    await time_out(store, orders.update_many, {}, {"$inc": {"n": 1}})
    assert store.log.names() == ["update"] * 2


@pytest.mark.parametrize("code", [8000, 262], ids=["refused", "missed"])
async def test_repeat_is_sent_if_the_server_cannot_say(store, orders, code):
    await time_out(store, orders.update_many, {}, CLOSE)
    with store.fail("aggregate", errorCode=code):
        await time_out(store, orders.update_many, {}, CLOSE)
    assert store.log.sends("update") == 2


async def test_copy_that_was_seen_outlasts_missed_lookups(store, orders):
    for fault in (nullcontext(), nullcontext(), store.fail("aggregate", errorCode=262)):
        with fault:
            await time_out(store, orders.update_many, {}, CLOSE)
    assert store.log.sends("update") == 1


async def test_repeat_waits_under_automatic_encryption(store, orders):
    encrypted = store.orders(socketTimeoutMS=100, auto_encryption_opts=auto_encryption("shop"))
    with pymongo.timeout(PATIENCE):  # the first command fetches the collection's schema
        await done(encrypted.find_one())
    for _ in range(2):
        await time_out(store, encrypted.update_many, {}, CLOSE)
    assert store.log.sends("update") == 1


async def test_session_of_a_write_that_had_no_time_is_not_reused(store, monkeypatch):
    orders = store.orders()
    await done(orders.find_one())
    monkeypatch.setattr("pymongo._csot.get_rtt", lambda: 2 * PATIENCE)
    with pytest.raises(ExecutionTimeout), pymongo.timeout(PATIENCE):
        await done(orders.update_many({}, CLOSE))
    await done(orders.find_one())
    [copy] = abandoned.copies
    assert store.log.commands("find")[-1]["lsid"]["id"] != copy.send.session_id


async def test_write_that_could_not_be_encoded_is_not_remembered(store):
    with pytest.raises(InvalidDocument):
        await done(store.orders().update_many({"n": object()}, CLOSE))
    assert not abandoned.copies


@pytest.mark.parametrize(("limit", "value"), [("_MAX_COPIES", 2), ("_MAX_STATEMENTS", 1)])
async def test_oldest_copies_are_forgotten(store, orders, monkeypatch, limit, value):
    monkeypatch.setattr(abandoned, limit, value)
    for tenant in (1, 2, 3, 2, 1):
        await time_out(store, orders.update_many, {"tenant": tenant}, CLOSE)
    sent = [command["updates"][0]["q"]["tenant"] for command in store.log.commands("update")]
    assert sent == [1, 2, 3, 1]
