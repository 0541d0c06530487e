"""Writes to a sharded collection, and the faults that make a client resend them."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import pytest
from pymongo import UpdateOne

from tests.support.failpoints import fail_command, failpoint
from tests.support.service import Service
from tests.support.sharded import ShardedCluster

INCREMENT = {"$inc": {"n": 1}}

ON_B = 101
REQUESTS = [UpdateOne({"k": ON_B}, {"$set": {"n": n}}, upsert=True) for n in (5, 7)]


def slow_first_send(cluster, service, milliseconds):
    return fail_command(
        cluster.shard_admins["b"],
        app_name=service.app.name,
        commands=["update"],
        times=1,
        failInternalCommands=True,
        blockConnection=True,
        blockTimeMS=milliseconds,
    )


@pytest.fixture
def orders(service: Service, shard: Callable[..., None]) -> Any:
    """A collection with one document on each shard."""
    shard("orders")
    service.plain_db.orders.insert_many([{"_id": k, "k": k, "n": 0} for k in (1, 101)])
    return service.db.orders


def counters(service: Service, **query: Any) -> list[int]:
    return [document["n"] for document in service.plain_db.orders.find(query).sort("k")]


def is_before_8_0(service: Service) -> bool:
    return bool(service.plain_db.client.server_info()["versionArray"][0] < 8)


def lose_replies(service: Service) -> None:
    service.proxy.arm(b"txnNumber", times=3)


def no_primary(
    cluster: ShardedCluster, service: Service, times: int | None
) -> AbstractContextManager[object]:
    """Make shard "b" fail the way mongos reports after 15 seconds without a primary."""
    data = {
        "failCommands": ["insert", "update", "findAndModify", "bulkWrite", "find"],
        "appName": service.app.name,
        "failInternalCommands": True,
        "errorCode": 133,
    }
    return failpoint(cluster.shard_admins["b"], "failCommand", data, times=times)
