"""Replies that are lost, processes that are killed, and calls of one record that meet."""

from __future__ import annotations

import asyncio
import multiprocessing
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from typing import Any

import gridfs
import pymongo
import pytest
from pymongo.errors import NetworkTimeout, OperationFailure, PyMongoError, WTimeoutError

import saferetry
from saferetry import events
from tests.conftest import RawClient
from tests.support import Proxy, fail_command
from tests.support.driving import done
from tests.support.recording import Records

COMMANDS = 6  # of `adding_up`: the look, an insert, an update, an insert, the entry, the commit
SLOWLY = {"$where": "sleep(600) || true"}
SECONDS = 10.0  # far below the minute after which a server ends an open transaction


def adding_up(records: Records) -> Callable[[str], Any]:
    """Return a handler whose second run would show."""

    @records.once(name="handle")
    async def handle(key: str) -> str:
        await done(records.db.c.insert_one({"key": key}))
        await done(records.db.totals.update_one({"_id": 1}, {"$inc": {"n": 1}}, upsert=True))
        await done(records.db.c.insert_one({"key": key}))
        return f"did {key}"

    return handle


async def test_whichever_reply_is_lost_each_write_takes_effect_once(records: Records) -> None:
    handle = adding_up(records)
    await done(handle("first"))
    for lost in range(COMMANDS):
        records.proxy.arm(skip=lost, times=2)
        assert await done(handle(str(lost))) == f"did {lost}"
        assert records.proxy.hits
    assert records.found("n", "totals") == [COMMANDS + 1]
    assert len(records.found()) == 2 * (COMMANDS + 1)


def work_in_a_process(uri: str, app_name: str, key: str, barrier: Any, results: Any) -> None:
    """Do one record in another process; tell how often the handler ran, and its result."""
    client: Any = saferetry.MongoClient(uri)
    app, db = saferetry.App(app_name, client), client.get_default_database()
    runs = 0

    @app.once(key="key", same=(), name="handle")
    def handle(key: str) -> str:
        nonlocal runs
        runs += 1
        db.c.insert_one({"key": key})
        db.totals.update_one({"_id": 1}, {"$inc": {"n": 1}}, upsert=True)
        time.sleep(0.05)
        db.c.insert_one({"key": key})
        return f"did {key}"

    handle("first")
    for _ in range(2):
        barrier.wait(SECONDS)
    runs = 0
    result = handle(key)
    results.put((runs, result))


@pytest.fixture(scope="module")
def processes() -> Any:
    """Processes that begin in milliseconds."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__])
    return context


def be_killed(records: Records, network: Proxy, processes: Any, last: int) -> None:
    """Let a process do a record until the reply to one of its commands."""
    barrier, results = processes.Barrier(2), processes.SimpleQueue()
    arguments = (network.uri(records.real.name), records.app.name, str(last), barrier, results)
    process = processes.Process(target=work_in_a_process, args=arguments)
    process.start()
    barrier.wait(SECONDS)
    network.arm(skip=last, on_hit=process.kill)
    barrier.wait(SECONDS)
    process.join(SECONDS)
    assert process.exitcode == -9


async def test_a_process_killed_anywhere_holds_up_nobody_and_its_work_is_done_once(
    records: Records, proxy: Callable[..., Proxy], processes: Any
) -> None:
    records.connect(uuidRepresentation="standard")  # sessions have UUIDs, too
    handle = adding_up(records)
    await done(handle("first"))
    for last in range(COMMANDS):
        be_killed(records, proxy(), processes, last)
        began = time.monotonic()
        assert await done(handle(str(last))) == f"did {last}"
        assert time.monotonic() - began < SECONDS
    assert records.found("n", "totals") == [COMMANDS + 1]
    assert len(records.found()) == 2 * (COMMANDS + 1)


async def test_a_killed_process_holds_up_a_plain_write_for_its_socket_timeout_alone(
    records: Records, proxy: Callable[..., Proxy], processes: Any
) -> None:
    await done(adding_up(records)("first"))
    be_killed(records, proxy(), processes, last=3)
    records.connect(socketTimeoutMS=1_000)
    records.proxy.arm(command="aggregate", mode="drop_reply")  # to the first look at who holds it
    began = time.monotonic()
    await done(records.db.totals.update_one({"_id": 1}, {"$inc": {"n": 1}}))
    assert time.monotonic() - began < SECONDS
    assert records.found("n", "totals") == [2]


@pytest.mark.parametrize("api", ["sync"], indirect=True)
async def test_processes_with_the_same_record_at_the_same_time_do_it_once_and_all_get_the_result(
    records: Records, processes: Any
) -> None:
    barrier, results = processes.Barrier(3), processes.SimpleQueue()
    arguments = (records.proxy.uri(records.real.name), records.app.name, "k", barrier, results)
    rivals = [processes.Process(target=work_in_a_process, args=arguments) for _ in range(3)]
    for rival in rivals:
        rival.start()
    for rival in rivals:
        rival.join(SECONDS)
    runs, got = zip(*(results.get() for _ in rivals), strict=True)
    assert (max(runs), got) == (1, ("did k",) * 3)
    assert records.found("n", "totals") == [2]


async def test_a_transaction_that_the_server_ends_at_its_commit_is_made_again(
    records: Records, admin: RawClient
) -> None:
    def end() -> None:
        admin.admin.command("killSessions", [records.log.commands("insert")[-1]["lsid"]])

    handle = adding_up(records)
    await done(handle("first"))
    records.proxy.arm(command="commitTransaction", mode="delay", on_hit=end)
    assert await done(handle("k")) == "did k"
    assert records.found("n", "totals") == [2]
    assert records.runs == 2


@pytest.mark.parametrize("is_idle", [True, False], ids=["idle", "its connection was closed"])
async def test_what_ends_a_transaction_too_late_does_not_strike_the_next_write(
    records: Records, admin: RawClient, monkeypatch: pytest.MonkeyPatch, is_idle: bool
) -> None:
    monkeypatch.setattr("saferetry._left._IDLE", 0.2 if is_idle else 3.0)

    @records.once()
    async def handle(key: str) -> None:
        await records.insert(key)
        for server in () if is_idle else records.client._topology._servers.values():
            await done(server.pool.reset())  # as after any error of the network
        await done(records.pause(0.15 if is_idle else 1.0))  # then the driver looks at the server

    await done(handle("k"))
    session = records.log.commands("insert")[0]["lsid"]
    threading.Timer(0.3, admin.admin.command, ("killSessions", [session])).start()
    await done(records.db.c.update_one(SLOWLY, {"$inc": {"n": 1}}))
    assert records.found("n") == [1]


@pytest.mark.parametrize("api", ["async"], indirect=True)
async def test_ending_a_cancelled_transaction_does_not_strike_the_next_write(
    records: Records,
) -> None:
    @records.once()
    async def handle(key: str) -> None:
        await records.insert(key)
        asyncio.get_running_loop().call_later(
            0.1, call.cancel
        )  # while the transaction is being ended
        raise ValueError

    await records.insert("k")
    call = asyncio.ensure_future(handle("l"))
    records.proxy.arm(command="killSessions", mode="delay", delay=0.3)
    with pytest.raises(asyncio.CancelledError):
        await call
    await done(records.db.c.update_one(SLOWLY, {"$inc": {"n": 1}}))
    assert records.found("n") == [1]


async def test_a_record_reads_all_that_was_acknowledged_before_it(records: Records) -> None:
    """With "snapshot", 7 of 2,400 records did not see what another client had just written; with "local", all did."""
    await done(adding_up(records)("k"))
    assert records.log.commands("insert")[0]["readConcern"]["level"] == "local"


async def test_a_server_that_stays_away_ends_the_record_with_the_drivers_error(
    records: Records,
) -> None:
    records.connect(record_ms=300, socketTimeoutMS=100, serverSelectionTimeoutMS=100)
    handle = adding_up(records)
    await done(handle("first"))
    for last in (0, 2):
        records.proxy.arm(mode="drop_reply", skip=last, times=1_000)
        with pytest.raises(NetworkTimeout):
            await done(handle("k"))
    records.proxy.arm(times=0)
    await done(handle("k"))
    assert records.found("n", "totals") == [2]


async def test_who_has_waited_for_a_call_of_the_same_record_does_not_do_it_all_again(
    records: Records,
) -> None:
    ends: list[str] = []

    @records.once()
    async def handle(key: str) -> str:
        await done(records.db.totals.update_one({"_id": 1}, {"$inc": {"n": 1}}, upsert=True))
        await done(records.pause(0.3))  # it asks a payment service
        ends.append(key)
        return "paid"

    await done(handle("first"))
    assert await records.at_once(handle, *["k"] * 5) == ["paid"] * 5
    assert ends == ["first", "k"]


async def test_a_statement_that_was_slow_has_worked_though_its_record_cannot_be_asked_for(
    records: Records,
) -> None:
    handle = adding_up(records)
    await done(handle("first"))
    with ExitStack() as stack:
        refused = fail_command(
            records.real.client, app_name=records.app.name, commands=["find"], times=1, errorCode=13
        )
        records.proxy.arm(
            command="update",
            mode="delay_reply",
            delay=0.2,
            on_hit=lambda: stack.enter_context(refused),
        )
        assert await done(handle("k")) == "did k"
    assert (records.runs, records.found("n", "totals")) == (2, [2])


@pytest.mark.parametrize("is_early", [True, False])
async def test_nobody_hears_of_a_failure_before_the_entry_was_asked(
    records: Records, is_early: bool
) -> None:
    """Another call may have done it: a customer who has paid must not be told that he could not."""

    @records.once()
    async def handle(key: str) -> None:
        await records.insert(key)
        if key == "k":
            records.proxy.arm(mode="silent")
            raise ValueError

    await done(handle("first"))
    if is_early:
        records.proxy.arm(mode="silent")
    told: list[events.Event] = []
    stop = events.listen(told.append)
    began = time.monotonic()
    with pytest.raises(PyMongoError) as caught, pymongo.timeout(0.5):
        await done(handle("k"))
    assert (
        time.monotonic() - began < 4
    )  # the caller's time, and a little for the locks and the answer
    stop()
    records.proxy.recover()
    records.real.client.admin.command(
        "killAllSessions", []
    )  # else its locks stay until somebody waits for them
    assert isinstance(caught.value.__cause__, ValueError) != is_early
    assert "all or not at all" in str(caught.value.__notes__)
    assert len(caught.value.__notes__) == 1
    assert {event.kind for event in told} <= {"again", "failed"}


async def test_a_commit_whose_answer_comes_too_late_is_no_failure(records: Records) -> None:
    records.connect(record_ms=100)
    handle = adding_up(records)
    await done(handle("first"))
    records.proxy.arm(command="commitTransaction", times=5)
    assert await done(handle("k")) == "did k"


async def test_a_commit_that_is_refused_is_no_success(records: Records) -> None:
    handle = adding_up(records)
    await done(handle("first"))
    no_space = fail_command(
        records.real.client,
        app_name=records.app.name,
        commands=["commitTransaction"],
        errorCode=14031,
    )
    with no_space, pytest.raises(OperationFailure):
        await done(handle("k"))
    assert (records.runs, records.found("n", "totals")) == (2, [1])
    assert await done(handle("k")) == "did k"


async def test_a_login_refused_for_a_moment_at_the_commit_is_no_failure(
    records: Records, login: dict[str, str]
) -> None:
    records._login.update(login, authSource="admin")
    records.connect()
    handle = adding_up(records)
    await done(handle("first"))
    with ExitStack() as stack:
        logins = ["saslStart", "saslContinue"]
        refused = fail_command(
            records.real.client, app_name=records.app.name, commands=logins, times=1, errorCode=18
        )
        records.proxy.arm(
            command="commitTransaction", mode="cut", on_hit=lambda: stack.enter_context(refused)
        )
        assert await done(handle("k")) == "did k"
    assert records.found("n", "totals") == [2]


async def test_a_majority_that_comes_late_is_waited_for_at_the_commit_and_repeats_no_write(
    records: Records,
) -> None:
    handle = adding_up(records)
    await done(handle("first"))
    late = {
        "code": 64,
        "errmsg": "waiting for replication timed out",
        "errInfo": {"wtimeout": True},
    }
    for number, command in enumerate(["commitTransaction", "update"]):
        with fail_command(
            records.real.client,
            app_name=records.app.name,
            commands=[command],
            times=1,
            writeConcernError=late,
        ):
            if (
                command == "update"
            ):  # no server says so in a transaction: refused, with nothing half done
                with pytest.raises(WTimeoutError):
                    await done(handle(command))
        await done(handle(command))
        assert records.found("n", "totals") == [2 + number]
        assert records.runs == 2 + 2 * number


URI_OPTIONS: list[dict[str, Any]] = [
    {"w": "majority"}, {"w": 0}, {"readPreference": "secondaryPreferred"}, {"readConcernLevel": "majority"},
    {"retryWrites": "false"}, {"timeoutMS": 10_000},
]  # fmt: skip


@pytest.mark.parametrize("options", URI_OPTIONS, ids=str)
async def test_options_of_the_uri_and_lost_batches_do_not_get_in_the_way(
    records: Records, options: dict[str, Any]
) -> None:
    records.real.source.insert_many([{"_id": number} for number in range(3)])
    records.connect(**options)

    @records.once()
    async def handle(key: str) -> int:
        found = await done(records.db.source.find(batch_size=2).to_list())
        await done(records.db.c.insert_many(found))
        await done(records.db.c.update_many({}, {"$inc": {"n": 1}}))
        await done(records.db.c.delete_one({"_id": 0}))
        return int(await done(records.db.c.count_documents({"n": 1})))

    records.proxy.arm(command="getMore")
    assert await done(handle("k")) == 2
    assert records.proxy.hits == 1
    assert records.found("n") == [1, 1]


async def test_a_file_in_gridfs_is_written_whole_and_once(records: Records) -> None:
    bucket = gridfs.GridFS(records.real)
    bucket.put(b"the first one", filename="first")  # with it the bucket gets its indexes

    @records.once()
    async def handle(key: str) -> None:
        files: Any = (
            gridfs.AsyncGridFS(records.db) if records.api.is_async else gridfs.GridFS(records.db)
        )
        await done(files.put(b"x" * 600_000, filename=key))

    records.proxy.arm(command="insert", skip=1)
    await done(handle("k"))
    assert bucket.get_last_version("k").read() == b"x" * 600_000
    assert len(records.found(collection="fs.files")) == 2
    assert len(records.found(collection="fs.chunks")) == 4


async def test_an_entry_expires_by_the_servers_clock(records: Records) -> None:
    now = datetime.fromtimestamp(records.real.command("ping")["operationTime"].time, UTC)
    await done(adding_up(records)("k"))
    (expires,) = records.found("expires", "saferetry_records")
    assert timedelta(days=14) <= expires.replace(tzinfo=UTC) - now < timedelta(days=14, minutes=1)
    assert (
        expires.microsecond == 0
    )  # the server's clock, as a session hears it, counts whole seconds
    assert (
        records.real.saferetry_records.index_information()["expires_1"]["expireAfterSeconds"] == 0
    )
