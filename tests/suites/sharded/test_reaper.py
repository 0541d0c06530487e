"""mongos keeps listing transactions that have ended, whose sessions may be in use again."""

from contextvars import Context

import pytest
from bson import Int64
from pymongo import MongoClient

from saferetry._base.steps import run
from saferetry._client.retry.reaper import TransactionTag, reap_abandoned
from tests.support import eventually, random_name
from tests.support.service import sync_only


@sync_only
@pytest.mark.parametrize("ending", ["commitTransaction", "abortTransaction"])
async def test_only_an_open_transaction_is_killed_and_only_once(
    service, cluster, login, monkeypatch, ending
):
    monkeypatch.setattr("saferetry._client.retry.reaper._REAP_INTERVAL", 0)
    service.plain_db.create_collection("c")
    transaction = {"txnNumber": Int64(1), "autocommit": False}
    tag = {"level": "local", "afterClusterTime": TransactionTag.for_call("app", "0" * 32).encode()}
    insert = {"insert": "c", "documents": [{}], "startTransaction": True, "readConcern": tag}
    with MongoClient(cluster.uri(router=0), **login) as client:
        ended, abandoned = (client.start_session(causal_consistency=False) for _ in range(2))
        for session in (ended, abandoned):
            client[service.db.name].command(insert | transaction, session=session)
        client.admin.command(ending, session=ended, **transaction)
    service.sleep(0.2)  # beyond the reaper's tolerance for the server's clocks

    def reap():
        run(reap_abandoned(service.client, 0))
        return [command["killSessions"] for command in service.log.commands("killSessions")]

    eventually(reap)
    assert reap() == [[abandoned.session_id]]


@sync_only
@pytest.mark.usefixtures("as_separate_processes")
@pytest.mark.parametrize("is_busy", [True, False], ids=["busy", "stalled"])
async def test_only_a_handler_that_keeps_sending_is_spared(service, monkeypatch, is_busy):
    monkeypatch.setattr("saferetry._client.retry.reaper._MAX_IDLE", 2.0)
    tag = TransactionTag.for_call(service.app.name, "0" * 32)
    service.plain_db.create_collection("c")

    @service.once()
    async def handle(key):
        await service.insert(key)
        service.sleep(2.1)
        if is_busy:
            await service.insert("next")
        assert Context().run(run, reap_abandoned(service.client, 5, tag))

    handle("k")
    assert bool(service.log.sends("killSessions")) != is_busy


@sync_only
async def test_reaping_just_after_a_commit_spares_plain_writes(service, monkeypatch):
    monkeypatch.setattr("saferetry._client.retry.reaper._REAP_INTERVAL", 0)

    @service.once()
    async def handle(key):
        await service.insert(key)

    def reap_a_committed_call():
        handle(random_name("key"))
        for server in service.client._topology._servers.values():
            server.pool.reset_without_pause()  # as after another operation's network error
        run(reap_abandoned(service.client, 0))
        return service.log.commands("killSessions")

    killed = eventually(reap_a_committed_call, 60)[-1]["killSessions"]
    await service.insert("plain")
    assert service.log.commands("insert")[-1]["lsid"] not in killed
