"""Calls outlast a load balancer that refuses connections, and a mongos that cannot log them in."""

from contextlib import nullcontext

import pymongo
import pytest
from pymongo.errors import AutoReconnect, OperationFailure

from saferetry import App, Settings, events
from tests.support import PATIENCE, fail_command, random_name
from tests.support.clock import shorten_backoff
from tests.support.crowd import CALLS, crowd
from tests.support.driving import done

__all__ = ["crowd"]

FAILED_TO_SATISFY_READ_PREFERENCE = 133
TIMEOUT = {"timeoutMS": int(1000 * PATIENCE)}


@pytest.fixture
def kinds():
    """The kinds of the events so far."""
    seen = []
    stop = events.listen(lambda event: seen.append(event.kind))
    yield seen
    stop()


@pytest.fixture
def balancer(cluster, open_proxies):
    return open_proxies.enter_context(cluster.routers[0].load_balancer())


@pytest.fixture
def connect(api, balancer, login, database_name):
    """A function that returns the database through the load balancer."""
    uri = f"mongodb://127.0.0.1:{balancer.port}/{database_name}?loadBalanced=true"
    return lambda **options: api.client(uri, **login, **options)[database_name]


@pytest.mark.parametrize("limit", ["timeoutMS", "pymongo.timeout"])
async def test_refused_connections_are_retried_and_paced_under_a_timeout(
    service, crowd, balancer, connect, kinds, limit
):
    database = connect(**TIMEOUT) if limit == "timeoutMS" else connect()

    async def call(number):
        with nullcontext() if limit == "timeoutMS" else pymongo.timeout(PATIENCE):
            if number % 2:
                await done(database.c.insert_one({"_id": number}))
            else:
                await done(database.c.find_one())

    async def direct():
        try:
            await service.wait_until(lambda: len(crowd.waits) == CALLS or "gave_up" in kinds)
        finally:
            balancer.recover()

    balancer.arm(mode="refuse_new")
    await crowd.run(call, direct)
    assert sorted(service.stored()) == list(range(1, CALLS, 2))


async def test_refused_connections_do_not_keep_a_handler_until_its_clients_timeout(
    api, balancer, connect, driven_clock, monkeypatch
):
    shorten_backoff(monkeypatch, 2, "OPERATION", "TRANSACTION")
    database = connect(timeoutMS=45_000, saferetry=Settings(handler_retry_ms=5_000))

    async def handle(key):
        await done(database.c.insert_one({"_id": key}))

    handler = App(random_name("app"), database.client).once(key="key")(api.function(handle))
    started = driven_clock.now
    balancer.arm(mode="refuse_new")
    with pytest.raises(AutoReconnect):
        await done(handler("k"))
    balancer.recover()
    assert 5 <= driven_clock.now - started <= 7


@pytest.mark.parametrize("options", [{}, TIMEOUT], ids=["budget", "timeoutMS"])
async def test_login_is_retried_while_mongos_cannot_look_up_the_user(service, admin, options):
    service.connect(**options)
    with fail_command(
        admin,
        app_name=service.app.name,
        commands=["saslContinue"],
        times=2,
        errorCode=FAILED_TO_SATISFY_READ_PREFERENCE,
    ):
        await service.insert("k")
    assert service.stored() == ["k"]
    assert service.log.sends("insert") == 1


@pytest.mark.parametrize("options", [{}, TIMEOUT], ids=["budget", "timeoutMS"])
async def test_wrong_password_is_not_retried(service, kinds, options):
    service.client_options["password"] = "wrong"
    service.connect(**options)
    with pytest.raises(OperationFailure, match="Authentication"):
        await service.insert("k")
    assert "resent" not in kinds
