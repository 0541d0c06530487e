"""Transactions of killed or idle processes are reaped when they block other writers."""

import threading
from typing import Any

import pymongo
import pytest

from tests.support import PATIENCE, Proxy
from tests.support.driving import done
from tests.support.handler_process import call_in_child_process
from tests.support.handlers import COMMANDS_PER_CALL, counting_handler
from tests.support.service import Service

pytestmark = pytest.mark.extended


def kill_during_call(service: Service, proxy: Proxy, processes: Any, last: int) -> None:
    """Make a call in a child process, and kill it at the reply to command number `last`."""
    barrier = processes.Barrier(2)
    results = processes.SimpleQueue()
    arguments = (proxy.uri(service.plain_db.name), service.app.name, str(last), barrier, results)
    process = processes.Process(target=call_in_child_process, args=arguments)
    process.start()
    barrier.wait(PATIENCE)
    proxy.arm(skip=last, on_hit=process.kill)
    barrier.wait(PATIENCE)
    process.join(PATIENCE)
    assert process.exitcode == -9


@pytest.fixture
def idle_transactions_are_spared(monkeypatch):
    """Only the reaping of a disconnected transaction can unblock a call within its budget."""
    for name in ("_MAX_IDLE", "_MAX_IDLE_SAME_KEY", "MAX_IDLE_OTHER_APP"):
        monkeypatch.setattr(f"saferetry._client.retry.reaper.{name}", 3_600)


@pytest.mark.usefixtures("idle_transactions_are_spared")
async def test_process_killed_at_any_command_neither_blocks_nor_duplicates_the_call(
    service, proxy, processes
):
    # This option also affects how session IDs are decoded.
    service.connect(uuidRepresentation="standard")
    handle = counting_handler(service)
    await done(handle("first"))
    for last in range(COMMANDS_PER_CALL):
        kill_during_call(service, proxy(), processes, last)
        with pymongo.timeout(30):  # the server's own limit is a minute
            assert await done(handle(str(last))) == f"did {last}"
    assert service.stored("n", "totals") == [COMMANDS_PER_CALL + 1]
    assert len(service.stored()) == 2 * (COMMANDS_PER_CALL + 1)


@pytest.mark.usefixtures("idle_transactions_are_spared")
async def test_killed_process_blocks_a_plain_write_only_for_its_socket_timeout(
    service, proxy, processes
):
    await done(counting_handler(service)("first"))
    kill_during_call(service, proxy(), processes, last=3)
    service.connect(socketTimeoutMS=1_000)
    # Drop the reply to the first query for the transaction that holds the lock.
    service.proxy.arm(command="aggregate", mode="drop_reply")
    await done(service.db.totals.update_one({"_id": 1}, {"$inc": {"n": 1}}))
    assert service.log.sends("killSessions") > 0
    assert service.stored("n", "totals") == [2]


@pytest.mark.usefixtures("as_separate_processes")
async def test_idle_transaction_is_reaped_and_its_handler_still_succeeds(service):
    """A slow handler looks like a killed one, which would hold its locks for a minute."""
    service.plain_db.till.insert_one({"_id": 1, "balance": 0})
    has_lock = threading.Event()
    finished: list[int] = []

    @service.once()
    async def pay(key: int) -> None:
        await done(service.db.till.update_one({"_id": 1}, {"$inc": {"balance": 5}}))
        if key == 0:
            has_lock.set()
            await service.wait_until(lambda: len(finished) == 2)
        await service.insert(key)

    async def customer(key: int) -> None:
        await service.wait_until(lambda: key == 0 or has_lock.is_set())
        await done(pay(key))
        finished.append(key)

    await service.api.run_concurrently(customer, 3)
    assert service.log.sends("killSessions") > 0
    assert service.stored("balance", "till") == [15]
    assert service.stored() == [0, 1, 2]
    assert service.runs == 3


SLOW_FILTER = {"$where": "sleep(600) || true"}


@pytest.mark.parametrize("is_idle", [True, False], ids=["idle", "its connection was closed"])
async def test_late_reaping_spares_the_next_handler(service, monkeypatch, is_idle):
    monkeypatch.setattr("saferetry._client.retry.reaper._MAX_IDLE", 0.2 if is_idle else 3.0)

    @service.once()
    async def handle(key: str) -> None:
        await service.insert(key)
        for server in () if is_idle else service.client._topology._servers.values():
            # The driver clears the pool like this after any network error.
            await done(server.pool.reset())
        # The longer sleep gives the driver time to check the server.
        await done(service.sleep(0.15 if is_idle else 1.0))

    await done(handle("a"))
    await done(handle("b"))
    first, *_, last = service.log.commands("insert")
    assert first["lsid"] != last["lsid"]


async def test_late_reaping_spares_the_next_write(service, admin):
    @service.once()
    async def handle(key: str) -> None:
        await service.insert(key)

    await done(handle("k"))
    session = service.log.commands("insert")[0]["lsid"]
    threading.Timer(0.3, admin.admin.command, ("killSessions", [session])).start()
    await done(service.db.c.update_one(SLOW_FILTER, {"$inc": {"n": 1}}))
    assert service.stored("n") == [1]


async def test_handlers_reuse_their_session_until_the_client_is_closed(service, monkeypatch):
    monkeypatch.setattr("saferetry._client.retry.reaper._MAX_IDLE", 60.0)

    @service.once()
    async def handle(key: str) -> None:
        await service.insert(key)

    await done(handle("a"))
    await done(handle("b"))
    await done(service.client.close())
    first, second = service.log.commands("commitTransaction")
    assert first["lsid"] == second["lsid"]
    assert first["lsid"] in service.log.commands("endSessions")[0]["endSessions"]
