"""The campaign ends the transactions that the manual leaves to the server, and no others."""

import asyncio
import threading
import time
from contextlib import nullcontext
from types import SimpleNamespace

import pymongo
import pytest
from bson import Int64

import saferetry
from tests.suites.campaign.delivery import CancellationLog
from tests.suites.campaign.jobs import WorkerLog
from tests.suites.campaign.open_transactions import Limit, OpenTransactions
from tests.support import PATIENCE, Fault, fail_command, random_name
from tests.support.handler_process import abandon_transaction, processes
from tests.support.service import async_only
from tests.support.sessions import open_transactions

__all__ = ["processes"]

pytestmark = pytest.mark.slow  # keeps a sharded cluster busy, or waits for it

UNAUTHORIZED = 13


@pytest.fixture
def deployment(cluster):
    return SimpleNamespace(data_servers=[cluster.shard_admins["a"]], mongos_replaced_at={})


@pytest.fixture
def transactions(deployment, tmp_path):
    watched = OpenTransactions(deployment, tmp_path, is_sharded=True)
    watched.abort_all()
    yield watched
    watched.abort_all()


@pytest.fixture
def log(tmp_path):
    path = tmp_path / "saferetry-0.log"
    path.touch()
    worker_log = WorkerLog(path)
    with worker_log._file:
        yield worker_log


def test_only_a_dead_worker_that_has_lost_its_mongos_expires(
    cluster, login, database_name, processes, deployment, transactions, monkeypatch
):
    cluster.admin[database_name].create_collection("c")
    orphan, living, elsewhere, later = names = [random_name("worker") for _ in range(4)]

    def abandon(name, router):
        uri = cluster.uri(database_name, router=router)
        abandon_transaction(processes, uri, {"_id": name}, appName=name, **login)

    def still_open():
        return [name for name in names if open_transactions(cluster.shard_admins["a"], name)]

    abandon(orphan, router=1)
    abandon(living, router=1)
    abandon(elsewhere, router=0)
    cluster.routers[1].restart()
    deployment.mongos_replaced_at[cluster.routers[1].port] = time.time()
    abandon(later, router=1)
    transactions.killed_workers |= {orphan, elsewhere, later}

    monkeypatch.setattr(f"{OpenTransactions.__module__}._SEARCH_TIMEOUT", PATIENCE)
    for seconds, expected in ((2 * PATIENCE, names), (0, [living, elsewhere, later])):
        monkeypatch.setattr(f"{OpenTransactions.__module__}._EARLY_EXPIRY", seconds)
        transactions.expire()
        assert still_open() == expected
    (abandoned,) = transactions.find_abandoned(grace_period=0)
    assert abandoned.startswith(living)
    assert transactions.expired == {Limit.LOST_MONGOS: 1}


@async_only
@pytest.mark.parametrize(
    ("is_kill_refused", "later_transactions", "expired"),
    [(False, 0, 1), (False, 1, 0), (True, 0, 0)],
    ids=["late statement", "another transaction", "failed kill"],
)
async def test_only_the_killed_transaction_of_a_cancelled_statement_expires(
    service, cluster, login, transactions, log, is_kill_refused, later_transactions, expired
):
    service.plain_db.create_collection("c")
    has_ended = threading.Event()
    client = saferetry.AsyncMongoClient(
        service.proxy.uri(service.plain_db.name, appName=service.app.name),
        event_listeners=[service.log, CancellationLog(log)],
        **login,
    )

    @saferetry.App(random_name("app"), client).once(key="key")
    async def handle(key):
        await client.get_default_database().c.insert_one({"_id": "late"})

    def cancel(_name, frame):
        if b"late\0" not in frame:
            return None
        call.get_loop().call_soon_threadsafe(call.cancel)
        has_ended.wait(PATIENCE)
        return Fault("cut")

    service.proxy.follow(cancel)
    refusal = fail_command(
        cluster.admin, app_name=service.app.name, commands=["killSessions"], errorCode=UNAUTHORIZED
    )
    with refusal if is_kill_refused else nullcontext():
        async with client:
            call = asyncio.ensure_future(handle("k"))
            with pytest.raises(asyncio.CancelledError):
                await call
            has_ended.set()
    assert service.log.sends("killSessions")

    # `Database.command` would replace the statement's session.
    statement = dict(service.log.commands("insert")[-1])
    statement["txnNumber"] = Int64(statement["txnNumber"] + later_transactions)
    with (
        pymongo.MongoClient(cluster.uri(router=0), **login) as network,
        network._conn_for_writes(None, "late") as connection,
    ):
        connection.command(statement["$db"], statement)

    assert len(transactions.find_abandoned(grace_period=0)) == 1 - expired
    assert transactions.expired[Limit.LATE_STATEMENT] == expired
