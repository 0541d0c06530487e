"""Retries through mongos wait for each other, except for commits, which may still hold locks."""

import pytest
from pymongo import UpdateOne

from tests.suites.sharded.writes import INCREMENT, counters, orders, slow_first_send
from tests.support import wait_until_idle
from tests.support.clock import shorten_backoff
from tests.support.crowd import CALLS, NOT_REPLICATED, REJECTED, crowd
from tests.support.driving import done

__all__ = ["crowd", "orders"]


async def test_writes_that_mongos_rejects_wait(service, crowd, orders):
    async def increment(_number):
        await done(service.db.orders.update_one({"k": 101}, INCREMENT))

    await crowd.run_until_paced(increment, "update", tries=2, **REJECTED)
    assert counters(service) == [0, CALLS]


async def test_resend_waits_for_others_between_its_lookups_of_a_running_copy(
    cluster, service, crowd, orders, monkeypatch
):
    shorten_backoff(monkeypatch, 0.1, "PACED_CALL")
    service.connect(socketTimeoutMS=500)
    requests = [UpdateOne({"k": 101}, {"$set": {"n": n}}, upsert=True) for n in (0, 7)]
    with slow_first_send(cluster, service, 2_000):
        await done(service.db.orders.bulk_write(requests))
    wait_until_idle(cluster.shard_admins["b"], service.app.name)
    assert crowd.waits
    assert counters(service) == [0, 7]


@pytest.mark.parametrize("options", [{}, {"timeoutMS": 600_000}], ids=["budget", "timeoutMS"])
async def test_commit_does_not_wait_because_another_shard_may_hold_locks(
    service, crowd, orders, monkeypatch, options
):
    shorten_backoff(monkeypatch, 0.5, "PACED_CALL")  # so that a wrong wait ends
    service.connect(**options)

    @service.once()
    async def handle(key):
        await done(service.db.orders.update_one({"k": 101}, INCREMENT))

    with crowd.failing("commitTransaction", times=8, **NOT_REPLICATED):
        await done(handle("key"))
    assert service.log.sends("commitTransaction") == 9
    assert not crowd.waits
    assert counters(service) == [0, 1]
