"""Writes outside handlers are resent through mongos only where the shards deduplicate them."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from pymongo import DeleteOne, InsertOne, UpdateOne
from pymongo.errors import (
    AutoReconnect,
    BulkWriteError,
    InvalidOperation,
    OperationFailure,
    PyMongoError,
)

from saferetry import Settings
from tests.suites.sharded.writes import (
    INCREMENT,
    counters,
    is_before_8_0,
    lose_replies,
    no_primary,
    orders,
)
from tests.support import wait_until_idle
from tests.support.driving import Api, done
from tests.support.failpoints import failpoint
from tests.support.service import Service
from tests.support.sharded import ShardedCluster
from tests.support.store import short_backoff

__all__ = ["orders", "short_backoff"]

JUMP = {"$inc": {"n": 100}}
UNKNOWN_OUTCOME = "may have taken effect"


def upserts(service: Service, collection: Any) -> list[Callable[[Any], Any]]:
    """Return a function for each way to upsert with a filter."""
    model = partial(UpdateOne, update=INCREMENT, upsert=True)
    ways: list[Callable[[Any], Any]] = [
        lambda query: collection.update_one(query, INCREMENT, upsert=True),
        lambda query: collection.find_one_and_update(query, INCREMENT, upsert=True),
        lambda query: collection.bulk_write([model({"k": 1}), model(query)]),
        lambda query: service.client.bulk_write([model(query, namespace=collection.full_name)]),
    ]
    return ways[:-1] if is_before_8_0(service) else ways


async def test_upsert_without_the_shard_key_is_not_resent(service: Service, orders: Any) -> None:
    is_rejected = is_before_8_0(service)
    for number, upsert in enumerate(upserts(service, orders)):
        lose_replies(service)
        with pytest.raises(PyMongoError, match=None if is_rejected else "effect.*whole shard key"):
            await done(upsert({"t": number, "n": 0}))
        assert counters(service, t=number) == ([] if is_rejected else [1])


async def test_upsert_that_targets_one_shard_is_resent(service: Service, orders: Any) -> None:
    for collection in (orders, service.db.unsharded):
        for key, upsert in enumerate(upserts(service, collection), start=200):
            lose_replies(service)
            await done(upsert({"k": key, "n": 0}))
            stored = service.plain_db[collection.name].find({"k": key})
            assert [document["n"] for document in stored] == [1]


async def test_no_op_does_not_see_later_updates(service: Service, orders: Any) -> None:
    lose_replies(service)
    misses = [UpdateOne({"k": k, "n": 1}, JUMP) for k in (1, 101)]
    hits = [UpdateOne({"k": k}, INCREMENT) for k in (1, 101)]
    # Had a miss matched and been rolled back, the counter would look the same.
    with pytest.raises(PyMongoError, match=f"{UNKNOWN_OUTCOME}.*rolled back on its shard"):
        await done(orders.bulk_write(misses + hits))
    assert counters(service) == [1, 1]


@pytest.mark.parametrize("key", ["_id", "k", "unsharded"])
async def test_sink_with_repeated_keys_and_unchanged_values_is_resent(
    service: Service, orders: Any, key: str
) -> None:
    if key == "unsharded":
        key, orders = "k", service.db.unsharded
        service.plain_db.unsharded.insert_many(service.plain_db.orders.find())
    values = [(1, 0), (101, 0), (1, 7), (101, 8), (1, 7), (1, 9)]
    requests = [UpdateOne({key: k}, {"$set": {"n": n}}, upsert=key != "_id") for k, n in values]
    lose_replies(service)
    assert (await done(orders.bulk_write(requests))).modified_count == 3
    assert [each["n"] for each in service.plain_db[orders.name].find().sort("k")] == [9, 8]


async def test_bulk_write_to_different_documents_is_resent_without_a_probe(
    service: Service, orders: Any
) -> None:
    requests = [UpdateOne({"k": k}, {"$set": {"n": n}}) for k, n in ((1, 0), (101, 5))]
    lose_replies(service)
    await done(orders.bulk_write(requests))
    assert service.log.sends("update") == 4
    assert counters(service) == [0, 5]


async def test_gap_before_a_write_that_may_be_on_another_shard_is_an_unknown_outcome(
    service: Service, orders: Any
) -> None:
    requests = [UpdateOne({"_id": 1, "n": 1}, JUMP), UpdateOne({"k": 1}, INCREMENT)]
    lose_replies(service)
    with pytest.raises(PyMongoError, match=f"{UNKNOWN_OUTCOME}.*rolled back on its shard"):
        await done(orders.bulk_write(requests))
    assert counters(service) == [1, 0]


@pytest.mark.parametrize("routers", [1, 2])
async def test_resend_waits_for_the_copy_that_a_mongos_is_still_running(
    cluster: ShardedCluster, service: Service, orders: Any, login: dict[str, str], routers: int
) -> None:
    uri = cluster.uri(router=0 if routers == 1 else None)
    client = service.api.client(uri, appName=service.app.name, socketTimeoutMS=500, **login)
    requests = [UpdateOne({"k": 101}, {"$set": {"n": n}}, upsert=True) for n in (0, 7)]
    data = {
        "failCommands": ["update"],
        "appName": service.app.name,
        "failInternalCommands": True,
        "blockConnection": True,
        "blockTimeMS": 2_000,
    }
    with failpoint(cluster.shard_admins["b"], "failCommand", data, times=1):
        await done(client[orders.database.name].orders.bulk_write(requests))
    wait_until_idle(cluster.shard_admins["b"], service.app.name)
    assert counters(service) == [0, 7]


async def test_no_op_in_a_client_bulk_does_not_see_later_members(
    service: Service, orders: Any
) -> None:
    name = orders.full_name
    insert = [
        DeleteOne({"k": 150}, namespace=name),
        UpdateOne({"k": 150}, JUMP, namespace=name),
        InsertOne({"_id": 150, "k": 150, "n": 5}, namespace=name),
    ]
    delete = [
        UpdateOne({"k": 101}, {"$set": {"n": 0}}, upsert=True, namespace=name),
        DeleteOne({"k": 101}, namespace=name),
    ]
    if is_before_8_0(service):
        with pytest.raises(InvalidOperation):
            await done(service.client.bulk_write(insert))
        return
    for requests in (insert, delete):
        lose_replies(service)
        await done(service.client.bulk_write(requests))
    assert counters(service) == [0, 5]

    # The probe for an insert that never arrived leaves a document with that `_id` alone.
    service.proxy.arm(command="bulkWrite", mode="cut")
    with pytest.raises(OperationFailure, match="duplicate key"):
        await done(service.client.bulk_write([delete[-1], insert[-1]]))
    assert counters(service) == [0, 5]


async def test_move_to_another_shard_reports_its_unknown_outcome(
    service: Service, orders: Any
) -> None:
    moves: dict[int, Callable[[], Any]] = {
        150: lambda: orders.update_one({"k": 1}, {"$set": {"k": 150}}),
        2: lambda: orders.bulk_write([UpdateOne({"k": 150}, {"$set": {"k": 2}})]),
        151: lambda: orders.find_one_and_update({"k": 2}, {"$set": {"k": 151}}),
    }
    for key, move in moves.items():
        service.proxy.arm(b"txnNumber")
        with pytest.raises(OperationFailure, match=UNKNOWN_OUTCOME):
            await done(move())
        assert counters(service, k=key) == [0]


async def test_shard_without_a_primary_is_awaited(
    cluster: ShardedCluster, service: Service, orders: Any
) -> None:
    both = [UpdateOne({"k": k}, INCREMENT, namespace=orders.full_name) for k in (1, 101)]
    bulk_write = orders.bulk_write if is_before_8_0(service) else service.client.bulk_write
    calls: list[Callable[[], Any]] = [
        lambda: orders.update_one({"k": 101}, INCREMENT),
        lambda: orders.find_one_and_update({"k": 101}, INCREMENT),
        lambda: orders.bulk_write(both),
        lambda: orders.bulk_write([*both, DeleteOne({"k": 7})], ordered=False),
        lambda: bulk_write(both),
        lambda: orders.insert_many([{"k": 2, "n": 0}, {"k": 102, "n": 0}]),
        lambda: orders.find_one({"k": 101}),
    ]
    for call in calls:
        with no_primary(cluster, service, times=3):
            await done(call())
    assert counters(service) == [3, 0, 5, 0]


async def test_shard_failure_beyond_the_budget_is_a_bulk_write_error(
    cluster: ShardedCluster, service: Service, orders: Any, login: dict[str, str]
) -> None:
    uri = service.proxy.uri(appName=service.app.name)
    client = service.api.client(uri, saferetry=Settings(retry_ms=0), **login)
    with (
        no_primary(cluster, service, times=None),
        pytest.raises(BulkWriteError, match=UNKNOWN_OUTCOME) as caught,
    ):
        await done(client[orders.database.name].orders.insert_many([{"k": 2}, {"k": 102}]))
    assert caught.value.details["nInserted"] == 1


async def test_load_balancer_is_not_taken_for_a_standalone_server(
    api: Api,
    load_balanced_uri: str,
    login: dict[str, str],
    database_name: str,
    caplog: pytest.LogCaptureFixture,
) -> None:
    await done(api.client(load_balanced_uri, **login)[database_name].orders.insert_one({}))
    assert "standalone" not in caplog.text


async def test_update_many_by_id_reaches_that_id_on_each_shard(service: Service, shard) -> None:
    shard("twins")
    service.plain_db.twins.insert_many({"_id": 1, "k": k, "n": 0} for k in (1, 101))
    service.proxy.arm(command="update")
    with pytest.raises(AutoReconnect):
        await done(service.db.twins.update_many({"_id": 1}, INCREMENT))
    assert [each["n"] for each in service.plain_db.twins.find()] == [1, 1]


async def test_resent_find_and_modify_keeps_its_projection(service: Service, shard) -> None:
    shard("users")
    service.plain_db.users.insert_one({"_id": 1, "k": 1, "n": 0, "password": "secret"})
    queries = [{"k": 1}] if is_before_8_0(service) else [{"k": 1}, {"_id": 1}]
    for count, query in enumerate(queries):
        service.proxy.arm(command="findAndModify", times=2)
        user = await done(service.db.users.find_one_and_update(query, INCREMENT, {"password": 0}))
        assert (user, service.proxy.hits) == ({"_id": 1, "k": 1, "n": count}, 2)
