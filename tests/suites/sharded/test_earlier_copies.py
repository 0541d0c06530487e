"""A mongos that misses one question may still be running the first send of a bulk write."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress

import pymongo
import pytest
from pymongo import UpdateOne
from pymongo.errors import ConnectionFailure

from saferetry._base import backoff
from tests.suites.sharded.writes import ON_B, REQUESTS, slow_first_send
from tests.support import CommandLog, wait_until_idle
from tests.support.driving import done
from tests.support.failpoints import fail_command
from tests.support.store import short_backoff

__all__ = ["short_backoff"]


@pytest.fixture
def prices(cluster, service, shard, login):
    """A collection that is reached through both mongos, so that a resend takes the other."""
    shard("prices")
    service.plain_db.prices.insert_one({"k": ON_B, "n": 5})
    options = {"appName": service.app.name, "socketTimeoutMS": 500}
    return service.api.client(cluster.uri(), **options, **login)[service.plain_db.name].prices


@pytest.fixture
def failing_lookups(cluster, service):
    @contextmanager
    def fail(**fault):
        with ExitStack() as stack:
            for admin in cluster.router_admins:
                stack.enter_context(
                    fail_command(admin, app_name=service.app.name, commands=["aggregate"], **fault)
                )
            yield

    return fail


@pytest.mark.parametrize(
    "fault",
    [{"errorCode": 262}, {"blockConnection": True, "blockTimeMS": 2_500}],
    ids=["transient error", "late answer"],
)
async def test_mongos_that_misses_one_lookup_is_asked_again(
    cluster, service, prices, failing_lookups, fault
):
    with slow_first_send(cluster, service, 4_000), failing_lookups(times=1, **fault):
        await done(prices.bulk_write(REQUESTS))
    wait_until_idle(cluster.shard_admins["b"], service.app.name)
    assert service.plain_db.prices.find_one()["n"] == 7


async def test_mongos_that_never_answers_does_not_prevent_the_resend(
    cluster, service, prices, failing_lookups
):
    increments = [UpdateOne({"k": ON_B}, {"$inc": {"n": 1}}, upsert=True)] * 2
    with slow_first_send(cluster, service, 1_000), failing_lookups(errorCode=262):
        await done(prices.bulk_write(increments))
    wait_until_idle(cluster.shard_admins["b"], service.app.name)
    assert service.plain_db.prices.find_one()["n"] == 7


@pytest.mark.parametrize("first_mongos", ["fails its lookups", "is gone"])
async def test_lookups_leave_time_for_the_resend(
    cluster, service, prices, proxy, login, failing_lookups, monkeypatch, first_mongos
):
    def prefer_first(servers):
        return [each for each in servers if each.address[1] == first.port] or servers

    first, second = proxy(router=1), proxy(router=0)
    uri = f"mongodb://127.0.0.1:{first.port},127.0.0.1:{second.port}"
    client = service.api.client(
        uri, appName=service.app.name, server_selector=prefer_first, **login
    )
    while len(client.nodes) < 2:
        await done(client.admin.command("ping"))
    timeout = 6.0
    monkeypatch.setattr(type(backoff.OPERATION), "after", lambda *_: timeout)
    with ExitStack() as stack:
        if first_mongos == "is gone":
            first.arm(command="update", times=1, on_hit=cluster.routers[1].kill)
            stack.callback(cluster.router_admins[1].list_database_names)  # reconnects
            stack.callback(cluster.routers[1].restart)
        else:
            first.arm(command="update", times=1)
            stack.enter_context(failing_lookups(errorCode=262))
        with pymongo.timeout(timeout):
            await done(client[prices.database.name].prices.bulk_write(REQUESTS))
    assert (service.plain_db.prices.find_one()["n"], first.hits) == (7, 1)


async def test_mongos_that_has_reported_a_copy_is_not_taken_for_dead_when_it_is_busy(
    cluster, service, prices, login, failing_lookups
):
    class Listener(CommandLog):
        def started(self, event):
            super().started(event)
            if event.command_name == "aggregate" and self.sends("aggregate") == 2:
                stack.enter_context(failing_lookups(times=6, errorCode=262))

    def choose_mongos(servers):
        port = cluster.routers[1 if log.sends("update") else 0].port
        return [each for each in servers if each.address[1] == port]

    log = Listener()
    options = {"appName": service.app.name, "socketTimeoutMS": 500, **login}
    client = service.api.client(cluster.uri(), log, server_selector=choose_mongos, **options)
    with slow_first_send(cluster, service, 3_000), ExitStack() as stack:
        await done(client[prices.database.name].prices.bulk_write(REQUESTS))
    wait_until_idle(cluster.shard_admins["b"], service.app.name)
    assert service.plain_db.prices.find_one()["n"] == 7


@pytest.mark.usefixtures("patient_handshakes")
async def test_mongos_that_is_shutting_down_is_not_taken_for_dead(cluster, service, prices, login):
    def shut_down():
        with suppress(ConnectionFailure):
            cluster.router_admins[1].admin.command("shutdown", timeoutSecs=6)

    class Listener(CommandLog):
        def failed(self, event):
            super().failed(event)
            if len(self.failures) == 1:
                pool.submit(shut_down)

    def choose_mongos(servers):
        port = cluster.routers[0 if log.sends("update") else 1].port
        return [each for each in servers if each.address[1] == port]

    log = Listener()
    options = {"appName": service.app.name, "socketTimeoutMS": 500, **login}
    client = service.api.client(cluster.uri(), log, server_selector=choose_mongos, **options)
    with slow_first_send(cluster, service, 5_000), ExitStack() as stack:
        stack.callback(cluster.router_admins[1].list_database_names)  # reconnects
        stack.callback(cluster.routers[1].restart)
        pool = stack.enter_context(ThreadPoolExecutor(1))
        await done(client[prices.database.name].prices.bulk_write(REQUESTS))
    wait_until_idle(cluster.shard_admins["b"], service.app.name)
    assert service.plain_db.prices.find_one()["n"] == 7
