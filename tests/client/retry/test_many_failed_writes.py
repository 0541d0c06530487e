"""The guard against repeated writes, while it remembers many failures at once."""

import asyncio
import os
import time

import pytest
from pymongo import InsertOne, UpdateOne
from pymongo.errors import BulkWriteError

import saferetry
from saferetry._client.retry.guard import write_comparison
from saferetry.errors import RetryRefusedError
from tests.support import random_name
from tests.support.driving import done
from tests.support.service import sync_only


def increments(amount, last=1, **fields):
    """Return a bulk write whose second statement fails if it meets the document with a text."""
    first = {"$inc": {"n": amount}, "$set": {"state": "seen", **fields}}
    return [UpdateOne({"_id": 0}, first), UpdateOne({"_id": last}, {"$inc": {"n": 1}})]


async def fail(orders, requests):
    with pytest.raises(BulkWriteError):
        await done(orders.bulk_write(requests))


@pytest.fixture
def orders(store):
    store.direct.update_one({"_id": 1}, {"$set": {"n": "text"}})
    return store.orders()


async def test_healthy_write_is_fingerprinted_once_for_all_failures(orders, monkeypatch):
    for amount in range(10):
        await fail(orders, increments(amount, at=time.time()))
    digested = []
    monkeypatch.setattr(write_comparison, "_digest", lambda value, _: digested.append(value))
    await done(orders.bulk_write(increments(10, last=2, at=time.time())))
    assert 0 < len(digested) <= 2  # it is checked again when it has its connection


async def test_each_of_many_failures_is_refused(orders):
    for amount in range(5):
        await fail(orders, increments(amount, at=time.time()))
    for amount in range(5):
        with pytest.raises(RetryRefusedError):
            await done(orders.bulk_write(increments(amount, at=time.time())))


@pytest.mark.parametrize(("offset", "repeated"), [(-100, 1), (150, 0)])
async def test_time_that_is_near_only_another_failure_does_not_hide_the_repetition(
    orders, monkeypatch, offset, repeated
):
    started = time.time()
    writes = [increments(amount, at=started + offset) for amount in range(2)]
    for requests, now in zip(writes, (started, started + 50), strict=True):
        monkeypatch.setattr("saferetry._base.clock.since_epoch", lambda now=now: now)
        await fail(orders, requests)
    with pytest.raises(RetryRefusedError):
        await done(orders.bulk_write(writes[repeated]))


@pytest.mark.parametrize(("offset", "repeated"), [(-100, 1), (150, 0)])
async def test_failures_with_one_outline_are_told_apart(orders, monkeypatch, offset, repeated):
    """Their serial numbers could be Unix times, so only the sifting sees a difference."""
    started = time.time()
    writes = [increments(1, at=started + offset, serial=4 * 10**9 + each) for each in range(2)]
    for requests, now in zip(writes, (started, started + 50), strict=True):
        monkeypatch.setattr("saferetry._base.clock.since_epoch", lambda now=now: now)
        await fail(orders, requests)
    with pytest.raises(RetryRefusedError):
        await done(orders.bulk_write(writes[repeated]))


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning", "ignore:.*fork:UserWarning")
def test_forked_process_is_refused_its_own_failure_and_an_inherited_one(mongod):
    def fail_after_insert(orders, owner):
        requests = [InsertOne({"owner": owner}), *increments(1)]
        with pytest.raises(BulkWriteError):
            orders.bulk_write(requests)
        return requests

    with saferetry.MongoClient(mongod.uri) as client:
        orders = client.shop[random_name("c")]
        orders.insert_many([{"_id": 0}, {"_id": 1, "n": "text"}])
        inherited = fail_after_insert(orders, "parent")
        if not (child := os.fork()):
            status = 1
            try:
                fail_after_insert(orders, "child")
                for requests in ([InsertOne({"owner": "child"}), *increments(1)], inherited):
                    with pytest.raises(RetryRefusedError):
                        orders.bulk_write(requests)
                status = 0
            finally:
                os._exit(status)
        assert os.waitpid(child, 0)[1] == 0
        assert orders.find_one({"_id": 0})["n"] == 2


@sync_only
async def test_write_is_not_fingerprinted_for_failures_of_other_threads(orders, monkeypatch):
    for amount in range(2):
        await asyncio.to_thread(asyncio.run, fail(orders, increments(amount)))
    digested = []
    monkeypatch.setattr(write_comparison, "_digest", lambda value, _: digested.append(value))
    orders.bulk_write(increments(2, last=2))
    assert digested == []
