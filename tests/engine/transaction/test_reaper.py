"""Which transactions the reaper ends, and which it leaves alone."""

import os
import threading
import time
from contextlib import ExitStack
from contextvars import Context
from functools import partial

import pymongo
import pytest
from bson import Timestamp
from pymongo.server_api import ServerApi

from saferetry import MongoClient
from saferetry._base.steps import run
from saferetry._client.retry.reaper import (
    END_OF_TAGS,
    LOWEST_TAG,
    MAX_ALLOWANCE,
    TransactionTag,
    reap_abandoned,
)
from tests.support import PATIENCE, app_name, fail_command
from tests.support.driving import done
from tests.support.handler_process import abandon_transaction
from tests.support.handlers import HandlerError
from tests.support.service import Service, sync_only
from tests.support.sessions import open_transactions

pytestmark = pytest.mark.extended

INCREMENT = {"$inc": {"n": 1}}


@pytest.fixture
def eager_reaper(monkeypatch):
    monkeypatch.setattr("saferetry._client.retry.reaper._MAX_IDLE", 0.2)
    monkeypatch.setattr("saferetry._client.retry.reaper._REAP_INTERVAL", 0.05)
    monkeypatch.setattr("saferetry._engine.transaction.sender._REAP_AFTER", 0.05)


@pytest.mark.usefixtures("as_separate_processes")
async def test_slow_handler_finishes_beside_a_stream_of_fast_ones(service, eager_reaper):
    service.plain_db.c.insert_one({"_id": 1, "n": 0})
    slow_runs = []
    finished = threading.Event()

    @service.once()
    async def slow(key):
        await done(service.db.c.find_one_and_update({"_id": 1}, INCREMENT))
        slow_runs.append(key)
        assert len(slow_runs) <= 4
        await done(service.sleep(1.5))

    @service.once()
    async def fast(key):
        await done(service.db.c.update_one({"_id": 1}, INCREMENT))

    async def call(number):
        if number == 0:
            try:
                await done(slow("k"))
            finally:
                finished.set()
            return 1
        calls = 0
        while not finished.is_set():
            calls += 1
            await done(fast(calls))
            await done(service.sleep(0.1))
        return calls

    calls = await service.api.run_concurrently(call, 2)
    assert service.stored("n") == [sum(calls)]


async def test_reaped_handler_asks_for_twice_its_time(service, admin, driven_clock):
    @service.once()
    async def slow(key):
        await done(service.db.c.insert_one({"_id": key}))
        driven_clock.advance(4)
        session = service.log.commands("insert")[0]["lsid"]
        Context().run(admin.admin.command, "killSessions", [session])

    await done(slow("k"))
    starts = [each for each in service.log.commands() if "startTransaction" in each]
    tags = [TransactionTag.decode(each["readConcern"]["afterClusterTime"]) for each in starts]
    assert [tag.allowance for tag in tags] == [0, 8]


@pytest.mark.usefixtures("as_separate_processes")
async def test_idle_transaction_of_another_app_is_left_alone(service, proxy, admin, eager_reaper):
    service.plain_db.c.insert_one({"_id": 1, "n": 0})
    bystander = Service(service.api, proxy(), admin, service.plain_db.name)

    @bystander.once()
    async def idle(key):
        await done(bystander.db.c.update_one({"_id": 2}, INCREMENT, upsert=True))
        await done(service.sleep(0.3))
        searches = service.log.sends("aggregate")
        await service.wait_until(lambda: service.log.sends("aggregate") >= searches + 2)
        blocker.abort_transaction()

    @service.once()
    async def blocked(key):
        await done(service.db.c.update_one({"_id": 1}, INCREMENT))

    async def call(number):
        await done((idle, blocked)[number]("k"))

    with admin.start_session() as blocker:
        blocker.start_transaction()
        service.plain_db.c.update_one({"_id": 1}, INCREMENT, session=blocker)
        await service.api.run_concurrently(call, 2)
    assert bystander.log.sends("update") == 1
    assert service.stored("n") == [1, 1]


@pytest.fixture
def reap(service, proxy, monkeypatch):
    """A function that searches with another client, for a call of the app that is blocked."""
    monkeypatch.setattr("saferetry._client.retry.reaper._REAP_INTERVAL", 0)
    monkeypatch.setattr("saferetry._client.retry.reaper._REAP_TIMEOUT", PATIENCE)
    with MongoClient(proxy().uri()) as client:

        def search(app=service.app.name):
            tag = TransactionTag.for_call(app, "0" * 32)
            assert Context().run(run, reap_abandoned(client, 5, tag))

        yield search


def transactions(service):
    return sum("startTransaction" in command for command in service.log.commands("insert"))


@pytest.mark.parametrize("is_connected", [True, False])
async def test_own_process_spares_a_stalled_handler(service, reap, monkeypatch, is_connected):
    monkeypatch.setattr("saferetry._client.retry.reaper._MAX_IDLE", 0)
    monkeypatch.setattr("saferetry._client.retry.reaper._MAX_IDLE_DISCONNECTED", 0)

    @service.once()
    async def handle(key):
        await service.insert(key)
        for server in () if is_connected else service.client._topology._servers.values():
            await done(server.pool.reset_without_pause())
        await done(service.sleep(0.1))
        reap()

    await done(handle("k"))
    assert transactions(service) == 1


@sync_only
@pytest.mark.filterwarnings("ignore:.*fork")
async def test_forked_child_reaps_its_stalled_parent(service, mongod, monkeypatch):
    monkeypatch.setattr("saferetry._client.retry.reaper._MAX_IDLE", 0)
    tag = TransactionTag.for_call(service.app.name, "0" * 32)

    @service.once()
    async def handle(key):
        await service.insert(key)
        if not (child := os.fork()):
            try:
                run(reap_abandoned(MongoClient(mongod.uri), 5, tag))
            finally:
                os._exit(0)
        os.waitpid(child, 0)  # noqa: ASYNC222 - runs synchronously

    handle("k")
    assert transactions(service) == 2


async def test_own_process_reaps_what_it_could_not_abort(service, admin, reap, monkeypatch):
    monkeypatch.setattr("saferetry._client.retry.reaper._MAX_IDLE", 0)

    @service.once()
    async def handle(key):
        await service.insert(key)
        raise HandlerError

    ends = ["abortTransaction", "killSessions"]
    refused = fail_command(admin, app_name=service.app.name, commands=ends, errorCode=13)
    with refused, pytest.raises(HandlerError) as raised:
        await done(handle("k"))
    assert open_transactions(admin, service.app.name)
    reap()
    assert raised.traceback  # which keeps the transaction's objects alive
    assert not open_transactions(admin, service.app.name)


@pytest.mark.usefixtures("as_separate_processes")
@pytest.mark.parametrize("is_busy", [True, False], ids=["busy", "stalled"])
async def test_only_a_handler_that_keeps_sending_is_spared(service, reap, monkeypatch, is_busy):
    monkeypatch.setattr("saferetry._client.retry.reaper._MAX_IDLE", 2.0)

    @service.once()
    async def handle(key):
        await service.insert(key)
        await done(service.sleep(2.1))
        if is_busy:
            await service.insert("next")
        reap()

    await done(handle("k"))
    assert transactions(service) == (1 if is_busy else 2)


@pytest.mark.usefixtures("as_separate_processes")
async def test_closed_connection_alone_is_no_death(service, admin, reap, monkeypatch):
    monkeypatch.setattr("saferetry._client.retry.reaper._MAX_IDLE_DISCONNECTED", 5.0)

    @service.once()
    async def handle(key):
        await service.insert(key)
        for server in service.client._topology._servers.values():
            await done(server.pool.reset_without_pause())
        await done(service.sleep(0.1))
        reap()

    await done(handle("k"))
    assert transactions(service) == 1


@pytest.mark.usefixtures("as_separate_processes")
async def test_slow_handler_whose_idle_connections_close_is_reaped_only_once(
    service, reap, monkeypatch, driven_clock
):
    monkeypatch.setattr("saferetry._client.retry.reaper._MAX_IDLE_DISCONNECTED", 0)

    @service.once()
    async def handle(key):
        for step in range(2):
            await service.insert(step)
            for server in service.client._topology._servers.values():  # as after maxIdleTimeMS
                await done(server.pool.reset_without_pause())
            await done(service.sleep(0.3))  # until the server has noticed
            driven_clock.advance(30)
            reap()

    await done(handle("k"))
    assert transactions(service) == 2


@pytest.mark.parametrize("is_strict", [False, True], ids=["default", "strict Stable API"])
async def test_dead_workers_transaction_is_reaped(service, proxy, processes, is_strict):
    service.plain_db.create_collection("c")
    abandon_transaction(processes, proxy().uri(service.plain_db.name), {"_id": 1})
    if is_strict:
        service.client_options["server_api"] = ServerApi("1", strict=True)
        service.connect()

    @service.once()
    async def handle(key):
        await service.insert(1, by="survivor")

    with pymongo.timeout(20):  # the server's own limit is a minute
        await done(handle("k"))
    assert service.stored("by") == ["survivor"]


@pytest.mark.parametrize(
    "failure",
    [{"errorCode": 24}, {"blockConnection": True, "blockTimeMS": 1_500}],
    ids=["lock timeout", "no reply"],
)
async def test_blocked_commit_runs_the_reaper(service, admin, proxy, processes, failure):
    abandon_transaction(processes, proxy().uri(service.plain_db.name), {"_id": 1})
    service.connect(socketTimeoutMS=1_000, handler_retry_ms=10_000)

    @service.once()
    async def handle(key):
        await service.insert(key, "d")

    blocked = fail_command(
        admin, app_name=service.app.name, commands=["commitTransaction"], **failure
    )
    with blocked as unblock:
        service.proxy.arm(command="killSessions", mode="delay_reply", on_hit=unblock)
        await done(handle("k"))
    assert service.log.sends("aggregate") > 0
    assert service.stored(collection="d") == ["k"]


def test_tag_survives_encoding_and_lies_in_the_past():
    tag = TransactionTag.for_call("billing", "ffffffff")
    tag.allowance = 1_000
    encoded = tag.encode()
    assert TransactionTag.decode(encoded) == TransactionTag(tag.app, tag.call, MAX_ALLOWANCE)
    assert LOWEST_TAG <= encoded < END_OF_TAGS < Timestamp(int(time.time()), 0)


def test_tag_of_release_0_2_identifies_its_call():
    assert TransactionTag.decode(Timestamp(1, 7)).call == 7


@pytest.mark.usefixtures("as_separate_processes", "reap")
@pytest.mark.parametrize(("code", "is_reaped"), [(13, True), (24, False)], ids=["denied", "busy"])
async def test_reaper_does_without_the_list_of_sessions_only_if_that_is_forbidden(
    service, admin, proxy, monkeypatch, code, is_reaped
):
    monkeypatch.setattr("saferetry._client.retry.reaper._MAX_IDLE", 0)
    tag = TransactionTag.for_call(service.app.name, "0" * 32)
    name = app_name()
    rejected = fail_command(admin, app_name=name, commands=["aggregate"], errorCode=code)

    @service.once()
    async def handle(key):
        await service.insert(key)
        assert Context().run(run, reap_abandoned(client, 5, tag)) == is_reaped

    with ExitStack() as stack:
        reject = partial(Context().run, stack.enter_context, rejected)
        route = proxy(b"$listLocalSessions", "delay", 1, on_hit=reject)
        with MongoClient(route.uri(appName=name)) as client:
            await done(handle("k"))
    assert (route.hits, transactions(service)) == (1, 1 + is_reaped)


@pytest.mark.usefixtures("as_separate_processes")
async def test_idle_transaction_of_another_app_is_reaped_after_a_long_wait(
    service, reap, monkeypatch
):
    monkeypatch.setattr("saferetry._client.retry.reaper.MAX_IDLE_OTHER_APP", 0)

    @service.once()
    async def handle(key):
        await service.insert(key)
        reap("another app")

    await done(handle("k"))
    assert (transactions(service), service.stored()) == (2, ["k"])
