"""The caller's own retry of a bulk write that only some shards have applied."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

import pytest
from bson import ObjectId
from pymongo import UpdateMany, UpdateOne
from pymongo.errors import PyMongoError

from saferetry import Settings
from saferetry.errors import RetryRefusedError
from tests.client.retry.loops import reports_in
from tests.suites.sharded.writes import (
    INCREMENT,
    counters,
    is_before_8_0,
    lose_replies,
    no_primary,
    orders,
)
from tests.support import fail_command
from tests.support.driving import done
from tests.support.service import Service
from tests.support.sharded import ShardedCluster

__all__ = ["orders"]


@pytest.mark.parametrize("ordered", [True, False])
@pytest.mark.parametrize("is_client_bulk", [False, True])
async def test_bulk_that_one_shard_failed_is_repeated_only_if_idempotent(
    cluster: ShardedCluster,
    service: Service,
    orders: Any,
    login: dict[str, str],
    ordered: bool,
    is_client_bulk: bool,
) -> None:
    uri = service.proxy.uri(appName=service.app.name)
    client = service.api.client(uri, saferetry=Settings(retry_ms=0), **login)
    collection = client[orders.database.name].orders
    target = client if is_client_bulk and not is_before_8_0(service) else collection

    async def write(update: dict[str, Any]) -> None:
        requests = [UpdateOne({"k": k}, update, namespace=orders.full_name) for k in (1, 101)]
        await done(target.bulk_write(requests, ordered=ordered))

    for update in ({"$max": {"n": 10}}, INCREMENT):
        with no_primary(cluster, service, times=None), pytest.raises(PyMongoError):
            await write(update)
    await write({"$max": {"n": 10}})
    with pytest.raises(RetryRefusedError):
        await write(INCREMENT)
    assert counters(service) == [11, 10]


async def test_bulk_that_could_not_be_resent_is_refused(service: Service, orders: Any) -> None:
    requests = [UpdateOne({"k": 1}, INCREMENT), UpdateOne({"t": 1}, INCREMENT, upsert=True)]
    lose_replies(service)
    with pytest.raises(PyMongoError):
        await done(orders.bulk_write(requests))
    service.proxy.recover()
    with pytest.raises(RetryRefusedError):
        await done(orders.bulk_write(requests))
    assert counters(service, k=1) == [1]


@pytest.mark.parametrize("refuses", [False, True], ids=["default", "refuse_repeats"])
@pytest.mark.parametrize("is_client_bulk", [False, True])
async def test_rebuilt_retry_through_mongos_is_reported_or_refused(
    service, orders, login, caplog, refuses, is_client_bulk
):
    settings = Settings(refuse_repeats=refuses)
    client = service.api.client(service.proxy.uri(), saferetry=settings, **login)
    is_client_bulk = is_client_bulk and not is_before_8_0(service)
    target = client if is_client_bulk else client[orders.database.name].orders

    async def write():
        update = {"$push": {"log": ObjectId()}}
        await done(target.bulk_write([UpdateMany({}, update, namespace=orders.full_name)]))

    service.proxy.arm(command="bulkWrite" if is_client_bulk else "update")
    with pytest.raises(PyMongoError):
        await write()
    with pytest.raises(RetryRefusedError) if refuses else nullcontext():
        await write()
    assert {len(log) for log in service.stored("log", "orders")} == {1 if refuses else 2}
    assert len(reports_in(caplog)) == (0 if refuses else 1)


async def test_missing_key_through_mongos_does_not_prove_that_nothing_was_written(
    service, admin, orders
):
    fault = fail_command(admin, app_name=service.app.name, commands=["update"], errorCode=211)
    with fault, pytest.raises(PyMongoError):
        await done(orders.update_many({}, INCREMENT))
    with pytest.raises(RetryRefusedError):
        await done(orders.update_many({}, INCREMENT))
