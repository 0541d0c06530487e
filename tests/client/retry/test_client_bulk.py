"""`MongoClient.bulk_write` has the retries and refusals of a collection's bulk write."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest
from pymongo import DeleteMany, DeleteOne, InsertOne, ReplaceOne, UpdateMany, UpdateOne
from pymongo.errors import AutoReconnect, ClientBulkWriteException

from saferetry._tools.lab.binaries import DEFAULT_SERIES, pinned_mongod
from saferetry.testing import lose_reply
from tests.conftest import RawClient
from tests.support import Mongod, Proxy
from tests.support.driving import Api, done
from tests.support.store import INITIAL_DOCUMENTS, Store, retry_in_caller

INCREMENT = {"$inc": {"n": 1}}
ADD = partial(UpdateOne, {"_id": 1}, INCREMENT)
ADD_TO_ALL = partial(UpdateMany, {}, INCREMENT)
INSERT = partial(InsertOne, {"_id": 9, "n": 0})
REFUSED = ["ClientBulkWriteException", "RetryRefusedError"]
BULKS: dict[str, list[Any]] = {
    "all kinds": [INSERT, ADD, partial(DeleteOne, {"t": 1})],
    "an update misses a later update": [partial(UpdateOne, {"n": 1}, INCREMENT), ADD],
    "an update misses a later insert": [partial(UpdateOne, {"_id": 9}, INCREMENT), INSERT],
    "a delete misses a later insert": [partial(DeleteOne, {"_id": 9}), INSERT],
    "an upsert precedes a delete": [
        partial(UpdateOne, {"_id": 1}, {"$set": {"t": 1}}, upsert=True),
        partial(DeleteOne, {"_id": 1}),
    ],
    "more members than one probe holds": [partial(DeleteOne, {"_id": 9})] * 1_100 + [INSERT],
}


@pytest.fixture(scope="module")
def server(mongod: Mongod, admin: RawClient) -> Iterator[Mongod]:
    """A server that has the `bulkWrite` command."""
    if admin.server_info()["versionArray"][0] >= 8:
        yield mongod
    else:
        with Mongod(binary=pinned_mongod(DEFAULT_SERIES)) as pinned:
            yield pinned


@pytest.fixture
def store(api: Api, proxy: Callable[..., Proxy], server: Mongod) -> Iterator[Store]:
    with RawClient(server.uri) as admin:
        yield Store(api, proxy(target_port=server.port), admin)


def write(collection: Any, *models: Any, **options: Any) -> Any:
    requests = [model(namespace=collection.full_name) for model in models]
    return collection.database.client.bulk_write(requests, **options)


@pytest.mark.parametrize("mode", ["close", "cut"])
@pytest.mark.parametrize("models", BULKS.values(), ids=BULKS)
async def test_network_errors_do_not_change_the_outcome(
    store: Store, models: list[Any], mode: Any
) -> None:
    control = store.direct.database[store.name + "_control"]
    control.insert_many(INITIAL_DOCUMENTS)
    expected = write(control, *models, verbose_results=True)
    store.proxy.arm(command="bulkWrite", mode=mode, times=3)
    result = await done(write(store.orders(), *models, verbose_results=True))
    assert list(store.direct.find().sort("_id")) == list(control.find().sort("_id"))
    for count in ("inserted_count", "modified_count", "deleted_count", "upserted_count"):
        assert getattr(result, count) == getattr(expected, count)


async def test_write_error_survives_lost_replies(store: Store) -> None:
    store.lose_replies("bulkWrite")
    with pytest.raises(ClientBulkWriteException) as caught:
        await done(write(store.orders(), ADD, partial(InsertOne, {"_id": 2}), ADD))
    assert caught.value.error is None
    assert [error["idx"] for error in caught.value.details["writeErrors"]] == [1]
    assert store.values() == [0, 1, 0]


@pytest.mark.parametrize("code", [50, 10107])
async def test_stepdown_and_injected_time_limit_are_retried(store: Store, code: int) -> None:
    with store.fail("bulkWrite", times=3, errorCode=code):
        await done(write(store.orders(), ADD))
    assert store.values() == [0, 1, 0]


async def test_exhausted_budget_raises_the_drivers_exception_with_a_note(store: Store) -> None:
    store.lose_replies("bulkWrite")
    with pytest.raises(ClientBulkWriteException, match="once or not at all") as caught:
        await done(write(store.orders(retry_ms=0), ADD, ADD))
    assert isinstance(caught.value.error, AutoReconnect)


async def test_caller_retry_of_a_non_idempotent_bulk_is_refused(store: Store) -> None:
    orders = store.orders()
    store.lose_replies("bulkWrite", times=1)
    assert await retry_in_caller(lambda: write(orders, ADD_TO_ALL), Exception, 2) == REFUSED
    assert store.values() == [1, 1, 1]
    await done(write(orders.elsewhere, ADD_TO_ALL))


async def test_caller_retry_of_a_partly_applied_bulk_is_refused(store: Store) -> None:
    store.direct.update_one({"_id": 1}, {"$set": {"n": "text"}})
    orders = store.orders()
    assert await retry_in_caller(lambda: write(orders, ADD_TO_ALL), Exception, 2) == REFUSED
    assert store.values() == [1, "text", 0]


async def test_caller_retry_of_an_idempotent_or_malformed_bulk_is_allowed(store: Store) -> None:
    orders = store.orders()
    store.lose_replies("bulkWrite", times=1)
    for model in (partial(DeleteMany, {"t": 1}), partial(UpdateMany, {}, {"$typo": {"n": 1}})):
        errors = await retry_in_caller(partial(write, orders, model), Exception, 2)
        assert set(errors) == {"ClientBulkWriteException"}


async def test_lose_reply_covers_the_bulkWrite_command(
    api: Api, server: Mongod, database_name: str
) -> None:
    client = api.client(server.uri)
    with lose_reply(client):
        await done(client.bulk_write([ADD(upsert=True, namespace=f"{database_name}.c")]))
    assert await done(client[database_name].c.find_one()) == {"_id": 1, "n": 1}


@pytest.mark.usefixtures("patient_handshakes")
async def test_bulk_write_that_the_server_has_stopped_is_completed(store: Store) -> None:
    slow = partial(UpdateOne, {"_id": 2, "$where": "sleep(600) || true"}, INCREMENT)
    result = await done(write(store.orders(socketTimeoutMS=200), ADD, slow))
    assert (result.modified_count, store.values()) == (2, [0, 1, 1])
    assert store.log.commands("bulkWrite")[0]["maxTimeMS"] == 190


@pytest.mark.parametrize("ordered", [True, False])
async def test_caller_retry_of_a_retryable_bulk_is_refused(store: Store, ordered: bool) -> None:
    orders = store.orders(retry_ms=0)
    miss = partial(UpdateOne, {"_id": 9}, INCREMENT)  # which a resend replaces with a no-op
    store.proxy.arm(b"$inc", times=2)
    errors = await retry_in_caller(lambda: write(orders, miss, ADD, ordered=ordered), Exception, 2)
    assert (errors, store.values()) == (REFUSED, [0, 1, 0])


async def test_caller_retry_of_a_bulk_that_adds_no_effect_is_allowed(store: Store) -> None:
    orders = store.orders(retry_ms=0)
    replace = partial(ReplaceOne, {"sku": 1}, {"sku": 1, "n": 5}, upsert=True)
    store.proxy.arm(b"sku", times=2)
    errors = await retry_in_caller(lambda: write(orders, replace), Exception, 2)
    assert (errors, store.values()) == (["ClientBulkWriteException"], [0, 0, 0, 5])
    duplicate = partial(InsertOne, {"_id": 2})
    errors = await retry_in_caller(lambda: write(orders, duplicate, ADD), Exception, 2)
    assert errors == ["ClientBulkWriteException"] * 2
