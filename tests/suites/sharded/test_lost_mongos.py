"""No transaction stays open on a shard when its mongos dies, restarts or goes silent."""

import asyncio
from contextvars import Context

import pytest

from saferetry._base.error_codes import Code
from saferetry._client.driver.topology import mongos_addresses
from tests.support import PATIENCE, eventually, fail_command
from tests.support.clock import shorten_backoff
from tests.support.driving import done
from tests.support.handlers import HandlerError
from tests.support.proxy import Fault
from tests.support.service import async_only, sync_only
from tests.support.sessions import open_transactions

pytestmark = pytest.mark.slow  # keeps a sharded cluster busy, or waits for it

ON_A = {"_id": 1, "k": 1}
ON_B = {"_id": 2, "k": 200}
INCREMENT = {"$inc": {"n": 1}}
ENDS = ("abortTransaction", "killSessions")


@pytest.fixture(autouse=True)
def _stock(service, shard):
    shard("c")
    service.plain_db.c.insert_many([{**ON_A, "n": 0}, {**ON_B, "n": 0}])


@pytest.fixture
def left_open(service, cluster):
    """A function that returns the names of the shards on which the app has a transaction open."""

    def find():
        shards = cluster.shard_admins.items()
        return [name for name, shard in shards if open_transactions(shard, service.app.name)]

    return lambda: Context().run(find)


async def connect(service, ports, **options):
    """Connect to two mongos. The client prefers the first one for as long as it is available."""

    def prefer_first(servers):
        return [server for server in servers if server.address[1] == ports[0]] or servers

    hosts = ",".join(f"127.0.0.1:{port}" for port in ports)
    service.client = service.app.client = service.api.client(
        f"mongodb://{hosts}/{service.plain_db.name}",
        service.log,
        appName=service.app.name,
        **{"server_selector": prefer_first, **service.client_options, **options},
    )
    service.db = service.client.get_default_database()
    await done(service.db.c.find_one())
    await service.wait_until(lambda: len(mongos_addresses(service.client)) == 2)


async def test_transaction_is_replayed_through_the_other_mongos(service, proxy, left_open):
    first, second = proxy(router=0), proxy(router=1)
    # Waiting for the first mongos would outlast the test.
    await connect(service, [first.port, second.port], serverSelectionTimeoutMS=3_600_000)

    @service.once()
    async def handle(key):
        await done(service.db.c.update_one(ON_B, INCREMENT))
        first.arm(mode="refuse_new")
        for link in first._open_links():
            link.shutdown()
        await service.wait_until(lambda: len(mongos_addresses(service.client)) == 1)
        await done(service.db.c.update_one(ON_A, INCREMENT))

    await done(handle("k"))
    assert (service.stored("n"), service.runs, left_open()) == ([1, 1], 1, [])


async def test_failed_handler_is_killed_through_the_other_mongos(
    service, proxy, left_open, monkeypatch
):
    monkeypatch.setattr("saferetry._engine.transaction.cleanup.kill_later", lambda *_: None)
    first, second = proxy(router=0), proxy(router=1)
    await connect(service, [first.port, second.port])

    @service.once()
    async def handle(key):
        await done(service.db.c.update_one(ON_B, INCREMENT))
        first.follow(lambda name, _frame: Fault("delay", PATIENCE) if name in ENDS else None)
        raise HandlerError

    with pytest.raises(HandlerError):
        await done(handle("k"))
    assert left_open() == []
    await done(service.client.close())  # while its proxies are up


@pytest.mark.parametrize("contact", ["operation", "close"])
async def test_transaction_is_killed_at_the_next_contact(service, left_open, monkeypatch, contact):
    monkeypatch.setattr("saferetry._engine.transaction.cleanup._RELEASE_TIMEOUT", 0.3)
    monkeypatch.setattr("saferetry._client.retry.unreleased._TIMEOUT", PATIENCE)
    shorten_backoff(monkeypatch, 0, "LATE_RELEASE")

    @service.once()
    async def handle(key):
        await done(service.db.c.update_one(ON_B, INCREMENT))
        service.proxy.follow(lambda name, _frame: Fault("cut") if name in ENDS else None)
        raise HandlerError

    with pytest.raises(HandlerError):
        await done(handle("k"))
    assert left_open() == ["b"]
    service.proxy.recover()
    await service.wait_until(lambda: mongos_addresses(service.client))
    await done(service.client.close() if contact == "close" else service.db.c.find_one())
    assert left_open() == []


@sync_only
async def test_restart_of_the_mongos_leaves_nothing_open(service, cluster, left_open):
    await connect(service, [cluster.routers[1].port, cluster.routers[0].port])

    @service.once()
    async def handle(key):
        if service.db.c.find_one(ON_A)["n"]:
            return
        service.db.c.update_one(ON_B, INCREMENT)
        cluster.routers[1].restart()
        # The replay ends at the first statement, so that no later transaction reaches shard "b".
        Context().run(service.plain_db.c.update_one, ON_A, INCREMENT)
        for _ in range(3):  # the client replaces its connections
            eventually(lambda: len(mongos_addresses(service.client)) == 2)
            Context().run(service.db.c.find_one)
        service.db.c.find_one(ON_A)

    handle("k")
    assert (service.stored("n"), service.runs, left_open()) == ([0, 1], 2, [])


async def test_mongos_that_has_forgotten_a_transaction_proves_nothing(service, admin, left_open):
    @service.once()
    async def handle(key):
        await done(service.db.c.update_one(ON_B, INCREMENT))
        raise HandlerError

    forgotten = fail_command(
        admin,
        app_name=service.app.name,
        commands=["abortTransaction"],
        errorCode=Code.NO_SUCH_TRANSACTION.value,
    )
    with forgotten, pytest.raises(HandlerError):
        await done(handle("k"))
    assert left_open() == []


@async_only
async def test_statement_that_a_mongos_holds_is_stopped_there(service, cluster, left_open):
    ports = [mongos.port for mongos in cluster.routers]
    await connect(service, ports, socketTimeoutMS=2_000 * PATIENCE)
    mongos = cluster.router_admins[0].admin
    running = {"appName": service.app.name, "command.update": "c"}

    def is_held():
        pipeline = [{"$currentOp": {"allUsers": True, "localOps": True}}, {"$match": running}]
        return mongos.aggregate(pipeline).to_list()

    @service.once()
    async def handle(key):
        await service.db.c.update_one(ON_B, INCREMENT)

    # As for a shard that is restarting. Only a kill ends the wait in time.
    delay = {"blockConnection": True, "blockTimeMS": 2_000 * PATIENCE}
    with fail_command(cluster.admin, app_name=service.app.name, commands=["update"], **delay):
        call = asyncio.ensure_future(handle("k"))
        await service.wait_until(is_held)
        (statement,) = is_held()
        assert statement["command"]["maxTimeMS"] > 1_000 * PATIENCE
        ports.reverse()  # any further command goes to the other mongos, unless it is directed
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
        await service.wait_until(lambda: not is_held())
    assert left_open() == []
