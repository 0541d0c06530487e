"""A handler's transaction across shards, several mongos and a load balancer."""

from contextlib import suppress
from contextvars import Context

import pymongo
import pytest
from pymongo.errors import DuplicateKeyError

from saferetry._engine.transaction.queues import QUEUES
from saferetry.errors import TransactionUsageError
from tests.support import PATIENCE
from tests.support.driving import done
from tests.support.handler_process import abandon_transaction, processes
from tests.support.handlers import HandlerError

__all__ = ["processes"]

pytestmark = pytest.mark.slow  # keeps a sharded cluster busy, or waits for it

ON_A = {"_id": 1, "k": 1}
ON_B = {"_id": 2, "k": 200}
INCREMENT = {"$inc": {"n": 1}}


@pytest.fixture
def stock(service, shard):
    """The collection `c`, with one document on each shard."""
    shard("c")
    service.plain_db.c.insert_many([{**ON_A, "n": 0}, {**ON_B, "n": 0}])
    return service.plain_db.c


def reconnect(service, uri, **options):
    service.client = service.api.client(uri, service.log, **service.client_options, **options)
    service.db = service.client[service.plain_db.name]
    service.app.client = service.client


async def test_cross_shard_handler_may_write_to_a_new_collection(service, stock):
    @service.once()
    async def handle(key):
        await service.insert(key, "orders")
        await done(service.db.c.update_one(ON_B, INCREMENT))

    await done(handle("k"))
    assert service.stored(collection="orders") == ["k"]
    assert service.stored("n") == [0, 1]
    assert service.runs == 1


@pytest.mark.parametrize("is_connected", [True, False])
async def test_client_of_another_mongos_is_refused(service, cluster, login, is_connected):
    other = service.api.plain_client(cluster.uri(service.plain_db.name, router=1), **login)
    if is_connected:
        await done(other.admin.command("ping"))

    @service.once()
    async def handle(key):
        await done(other.get_default_database().c.insert_one({}))

    with pytest.raises(TransactionUsageError, match="same cluster"):
        await done(handle("k"))
    assert service.stored() == []


async def test_client_of_another_cluster_is_allowed(service, mongod):
    other = service.api.plain_client(f"mongodb://127.0.0.1:{mongod.port}", connect=False)

    @service.once()
    async def handle(key):
        return await done(other.audit.missing.count_documents({}))

    assert await done(handle("k")) == 0


@pytest.mark.parametrize("router", [0, 1])
async def test_dead_worker_is_reaped_on_any_mongos(
    service, stock, cluster, login, processes, router
):
    database = service.plain_db.name
    abandon_transaction(
        processes, cluster.uri(database, router=router), {"_id": 3, "k": 200}, **login
    )

    def only_the_first(servers):
        return [server for server in servers if server.address[1] == cluster.routers[0].port]

    reconnect(service, cluster.uri(database), server_selector=only_the_first)

    @service.once()
    async def handle(key):
        await service.insert(3, k=200)

    with pymongo.timeout(20):  # the server's own limit is a minute
        await done(handle("k"))
    assert service.stored() == [1, 2, 3]


@pytest.mark.parametrize("lost_aborts", [0, 1])
async def test_failed_nested_call_releases_its_lock_on_another_shard(service, stock, lost_aborts):
    """After a lost abort, a replay confirms what the call has read, and takes the lock again."""

    @service.once()
    async def inner(key):
        await done(service.db.c.update_one(ON_B, INCREMENT))
        raise HandlerError

    def write_on_b():
        with stock.database.client.start_session() as session, session.start_transaction():
            stock.update_one(ON_B, {"$inc": {"n": 5}}, session=session)  # a lock would conflict

    @service.once()
    async def outer(key):
        await done(service.db.c.update_one(ON_A, INCREMENT))
        with suppress(HandlerError):
            await done(inner(key))
        await done(service.db.c.find_one(ON_A))  # replays the transaction
        Context().run(write_on_b)

    service.proxy.arm(command="abortTransaction", times=lost_aborts)
    await done(outer("k"))
    assert (service.stored("n"), service.proxy.hits) == ([1, 5], lost_aborts)


async def test_snapshot_read_concern_gives_one_view_of_all_shards(service, stock):
    service.connect(readConcernLevel="snapshot")

    @service.once()
    async def read(key):
        first = await done(service.db.c.find_one(ON_A))
        Context().run(stock.update_many, {}, INCREMENT)
        second = await done(service.db.c.find_one(ON_B))
        return first["n"] - second["n"]

    assert await done(read("k")) == 0


async def test_one_connection_is_enough_behind_a_load_balancer(
    service, stock, load_balanced_uri, monkeypatch
):
    monkeypatch.setattr("saferetry._engine.transaction.transaction._SLOW_STATEMENT", 0)
    reconnect(service, load_balanced_uri.replace("/?", f"/{service.plain_db.name}?"), maxPoolSize=1)

    @service.once()
    async def handle(key):
        await done(service.db.c.update_one(ON_B, INCREMENT))
        await done(service.db.c.index_information())
        with suppress(DuplicateKeyError):
            await done(service.db.c.insert_one(ON_A))
        await done(service.db.c.update_one(ON_A, INCREMENT))
        if key == "bad":
            raise HandlerError

    with pymongo.timeout(PATIENCE):
        with pytest.raises(HandlerError):
            await done(handle("bad"))
        await done(handle("good"))
    assert service.stored("n") == [1, 1]


async def test_read_only_commit_is_recovered_on_another_mongos(service, stock, proxy):
    proxies = [proxy(router=router, command="commitTransaction", times=1) for router in (0, 1)]
    hosts = ",".join(f"127.0.0.1:{each.port}" for each in proxies)
    reconnect(service, f"mongodb://{hosts}/{service.plain_db.name}")

    @service.once()
    async def handle(key):
        await done(service.db.c.delete_one({"_id": "absent", "k": 1}))

    await done(handle("k"))
    assert service.log.sends("commitTransaction") > 1


@pytest.mark.parametrize("route", ["mongos", "load balancer"])
async def test_calls_take_turns_at_documents_on_two_shards(
    service, stock, load_balanced_uri, route
):
    if route == "load balancer":
        uri = load_balanced_uri.replace("/?", f"/{service.plain_db.name}?")
        reconnect(service, uri, maxPoolSize=4)

    @service.once()
    async def handle(key):
        for document in (ON_A, ON_B) if key % 2 else (ON_B, ON_A):
            await done(service.db.c.update_one(document, INCREMENT))

    await service.call_concurrently(handle, *range(24))
    assert service.stored("n") == [24, 24]
    assert sum("startTransaction" in command for command in service.log.commands()) <= 6 * 24
    assert not QUEUES.by_document


async def test_closing_a_cursor_across_shards_leaves_the_transaction_open(service, stock):
    @service.once()
    async def handle(key):
        cursor = service.db.c.find(batch_size=1)
        await done(cursor.next())
        await done(service.db.c.update_one(ON_A, INCREMENT))
        await done(cursor.close())
        await service.wait_until(lambda: service.log.sends("killCursors"))
        await done(service.db.c.update_one(ON_B, INCREMENT))

    await done(handle("k"))
    assert service.stored("n") == [1, 1]
    assert service.log.sends("update") == 2
