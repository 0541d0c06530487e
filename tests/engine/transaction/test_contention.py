"""Calls that write the same document take turns, so that their retries do not multiply."""

import asyncio
import math
import threading

import bson
import pymongo
import pytest
from bson.errors import InvalidDocument
from pymongo import UpdateOne
from pymongo.errors import OperationFailure, PyMongoError

from saferetry import events
from saferetry._base.steps import Wakeup
from saferetry._engine.transaction.cleanup import SessionCleanup
from saferetry._engine.transaction.queues import QUEUES
from saferetry._engine.transaction.sender import StatementSender
from saferetry.errors import TransactionUsageError
from tests.support import PATIENCE, eventually
from tests.support.driving import done
from tests.support.handler_process import count_in_threads, processes
from tests.support.handlers import HandlerError
from tests.support.queues import (
    INCREMENT,
    counting,
    endless_turns,
    increment,
    locked_elsewhere,
    queue_up,
    queued,
    start,
    totals,
    transactions,
)
from tests.support.service import async_only, sync_only

__all__ = ["endless_turns", "processes", "totals"]

pytestmark = [
    pytest.mark.usefixtures("totals"),
    pytest.mark.slow,  # makes hundreds of calls
]


@async_only
@pytest.mark.usefixtures("patient_aborts")
async def test_400_tasks_at_once_need_at_most_two_transactions_each(service):
    await service.call_concurrently(counting(service), *range(400))
    assert service.stored("n", "totals") == [0, 400]
    assert service.runs == 400
    assert transactions(service) <= 2 * 400 + 50  # the first in the queue may back off
    assert service.log.sends("killSessions") == 0


@pytest.mark.parametrize(
    ("shape", "per_call"),
    [
        ("first", 1.5),
        ("bulk", 1.5),
        ("findAndModify", 1.5),
        ("nested", 2.5),  # the lookup of its record comes first
        ("second", 2.5),
        ("read", 3.5),
    ],
)
async def test_transactions_for_each_call_are_bounded(service, shape, per_call, monkeypatch):
    # How often a waiter follows a commit too early depends on the machine's speed. test_queues.py
    # limits that on the driven clock.
    monkeypatch.setattr("saferetry._engine.transaction.queues._LOCAL_COMMIT", math.inf)

    @service.once()
    async def nested(key):
        await increment(service)

    @service.once()
    async def handle(key):
        if shape == "second":
            await service.insert(key)
        if shape == "read":
            total = await done(service.db.totals.find_one({"_id": "a"}))
            await done(service.db.totals.replace_one({"_id": "a"}, {"n": total["n"] + 1}))
        elif shape == "bulk":
            updates = [UpdateOne({"_id": "a"}, INCREMENT), UpdateOne({"_id": key}, INCREMENT)]
            await done(service.db.totals.bulk_write(updates))
        elif shape == "findAndModify":
            await done(service.db.totals.find_one_and_update({"_id": "a"}, INCREMENT))
        elif shape == "nested":
            await done(nested(key))
        else:
            await increment(service)

    async def work(worker):
        for number in range(10):
            await done(handle(10 * worker + number))

    await service.api.run_concurrently(work, 16)
    assert service.stored("n", "totals") == [0, 160]
    assert transactions(service) <= per_call * 160


async def test_calls_go_on_in_the_order_in_which_they_came_and_only_the_first_tries(service):
    order = []
    seen = []
    stop = events.listen(seen.append)
    with locked_elsewhere(service):
        calls = await queue_up(service, counting(service, order), range(6))
        senders = {command["comment"] for command in service.log.commands("update")}
    await asyncio.gather(*calls)
    stop()
    assert (order, len(senders)) == ([*range(6)], 1)
    contended = [event for event in seen if event.kind == "contended"]
    assert [event.collection for event in contended] == [f"{service.plain_db.name}.totals"] * 6


async def test_calls_for_other_documents_go_on(service):
    @service.once()
    async def handle(key):
        await increment(service, "b" if key == "other" else "a")

    with locked_elsewhere(service):
        calls = await queue_up(service, handle, range(2))
        await done(handle("other"))
        assert service.stored("n", "totals") == [0, 1]
    await asyncio.gather(*calls)


@pytest.mark.usefixtures("endless_turns")
async def test_write_to_a_list_of_ids_waits_behind_a_call_for_one_of_them(service):
    @service.once()
    async def increment_both(key):
        await done(service.db.totals.update_many({"_id": {"$in": ["b", "a"]}}, INCREMENT))

    with locked_elsewhere(service):
        calls = await queue_up(service, counting(service), [0])
        calls.append(await start(service, lambda: increment_both(1)))
        await asyncio.to_thread(eventually, lambda: queued() > 1)
        filters = [command["updates"][0]["q"] for command in service.log.commands("update")]
    await asyncio.gather(*calls)
    assert all(each == {"_id": "a"} for each in filters)
    assert service.stored("n", "totals") == [1, 2]


async def test_waiting_call_holds_no_locks(service):
    @service.once()
    async def second(key):
        await increment(service, "b")
        await increment(service, "a")

    with locked_elsewhere(service):
        calls = await queue_up(service, counting(service), [0])
        calls += await queue_up(service, second, [1])
        with service.plain_db.client.start_session() as session, session.start_transaction():
            service.plain_db.totals.update_one({"_id": "b"}, INCREMENT, session=session)
    await asyncio.gather(*calls)
    assert service.stored("n", "totals") == [2, 2]


async def test_documents_in_opposite_orders_do_not_deadlock(service):
    @service.once()
    async def handle(key):
        for name in "ab" if key % 2 else "ba":
            await increment(service, name)

    await service.call_concurrently(handle, *range(30))
    assert service.stored("n", "totals") == [30, 30]
    assert transactions(service) <= 5 * 30


async def test_time_in_a_queue_that_moves_does_not_use_up_the_budget(service, driven_clock):
    runs = []

    @service.once(retry_on=HandlerError)
    async def handle(key):
        await increment(service)
        driven_clock.advance(8)
        runs.append(key)
        if key == 14 and runs.count(key) == 1:
            raise HandlerError

    real_sleep = threading.Event().wait
    with pytest.MonkeyPatch.context() as patch, locked_elsewhere(service):
        patch.setattr("saferetry._base.clock.sleep", real_sleep)
        patch.setattr("saferetry._base.clock.sleep_async", asyncio.sleep)
        calls = await queue_up(service, handle, range(15))
    await asyncio.gather(*calls)  # the last one waits longer than any limit on retries
    assert service.stored("n", "totals") == [0, 15]


async def test_queue_that_does_not_move_ends_with_a_write_conflict(service):
    service.connect(handler_retry_ms=200)
    handle = counting(service)

    async def call(key):
        with pytest.raises(OperationFailure) as raised:
            await done(handle(key))
        return raised.value.code

    with locked_elsewhere(service):
        assert await service.api.run_concurrently(call, 3) == [112] * 3


@pytest.mark.parametrize("limit", ["timeout", "pymongo.timeout"])
async def test_wait_ends_at_the_calls_deadline(service, limit):
    @service.once(timeout=0.5 if limit == "timeout" else None)
    async def hurried(key):
        with pymongo.timeout(None if limit == "timeout" else 0.5):
            await increment(service)

    with locked_elsewhere(service):
        calls = await queue_up(service, counting(service), [0])
        with pytest.raises(PyMongoError):
            await done(hurried(1))
        assert queued() == 1
    await asyncio.gather(*calls)
    assert service.stored("n", "totals") == [0, 1]


@async_only
@pytest.mark.parametrize("cancelled", [0, 1])
async def test_cancelled_call_leaves_the_queue_and_reports_its_wait(service, cancelled, request):
    seen = []
    request.addfinalizer(events.listen(seen.append))
    with locked_elsewhere(service):
        calls = await queue_up(service, counting(service), range(3))
        call = calls.pop(cancelled)
        call.cancel()
        await asyncio.wait([call])
        assert queued() == 2
        assert [event.kind for event in seen].count("contended") == 1
    await asyncio.gather(*calls)
    assert service.stored("n", "totals") == [0, 2]


@sync_only
async def test_waiting_calls_with_one_key_do_not_run_to_their_end(service):
    order = []
    with locked_elsewhere(service):
        calls = await queue_up(service, counting(service, order), [0, 0, 0])
        await asyncio.sleep(0.15)  # only a slow statement is worth another lookup
    await asyncio.gather(*calls)
    assert order == [0]


@sync_only
@pytest.mark.real_time  # the others try again for as long as a starved process holds the document
async def test_four_processes_of_eight_threads_need_at_most_three_transactions_a_call(
    service, mongod, processes
):
    barrier, results = processes.Barrier(4), processes.Queue()
    arguments = (mongod.uri, service.plain_db.name, barrier, results)
    children = [processes.Process(target=count_in_threads, args=arguments) for _ in range(4)]
    for child in children:
        child.start()
    failures, started = zip(*(results.get(timeout=4 * PATIENCE) for _ in children), strict=True)
    for child in children:
        child.join()
    assert failures == ([], [], [], [])
    assert service.stored("n", "totals") == [0, 320]
    assert sum(started) <= 3 * 320


async def test_call_that_has_the_document_is_not_sent_behind_those_that_wait_for_it(service):
    has_written = threading.Event()

    @service.once()
    async def twice(key):
        await increment(service)
        has_written.set()
        await service.wait_until(lambda: queued() >= 1)
        await increment(service)
        order.append(key)

    order = []
    calls = [await start(service, lambda: twice("twice"))]
    await asyncio.to_thread(has_written.wait, PATIENCE)
    calls.append(await start(service, lambda: counting(service, order)(0)))
    await asyncio.gather(*calls)
    assert order == ["twice", 0]


async def test_conflict_with_a_queue_has_details_like_the_servers(service, monkeypatch):
    """It is the error of a call whose time runs out in the queue."""
    errors = []
    schedule_replay = StatementSender.schedule_replay

    def record(sender, error):
        errors.append(error)
        schedule_replay(sender, error)

    monkeypatch.setattr(StatementSender, "schedule_replay", record)
    with locked_elsewhere(service):
        calls = await queue_up(service, counting(service), range(2))
    await asyncio.gather(*calls)
    assert any("other calls are writing" in str(error) for error in errors)
    assert {error.details.get("code") for error in errors} == {112}


async def test_missing_filter_gets_the_servers_error_while_others_wait(service):
    @service.once()
    async def malformed(key):
        await done(service.db.totals.bulk_write([UpdateOne(None, INCREMENT)]))

    with locked_elsewhere(service):
        calls = await queue_up(service, counting(service), [0])
        with pytest.raises(OperationFailure, match=r"updates\.q"):
            await done(malformed(1))
    await asyncio.gather(*calls)


async def test_bad_filter_gets_the_drivers_error_while_others_wait(service):
    @service.once()
    async def malformed(key):
        await done(service.db.totals.update_one({1: 2}, INCREMENT))

    with locked_elsewhere(service):
        calls = await queue_up(service, counting(service), [0])
        with pytest.raises(InvalidDocument):
            await done(malformed(1))
    await asyncio.gather(*calls)


@async_only
async def test_task_that_outlives_its_call_keeps_no_turn(service, monkeypatch):
    has_conflicted, has_ended = asyncio.Event(), asyncio.Event()
    restart = SessionCleanup.restart
    tasks = []

    def restart_slowly(self, **options):
        yield from restart(self, **options)
        has_conflicted.set()
        yield has_ended.wait

    @service.once()
    async def handle(key):
        tasks.append(asyncio.ensure_future(increment(service)))
        await asyncio.Event().wait()

    monkeypatch.setattr(SessionCleanup, "restart", restart_slowly)
    with locked_elsewhere(service):
        call = asyncio.ensure_future(handle(0))
        await has_conflicted.wait()
        call.cancel()
        await asyncio.wait([call])
        has_ended.set()
        with pytest.raises(TransactionUsageError):
            await tasks[0]
    assert not QUEUES.by_document


@async_only
async def test_statement_behind_a_queued_one_sleeps_until_it_is_woken(service, monkeypatch):
    waits = []
    wait_async = Wakeup.wait_async

    async def wait_for_ever(wakeup, _seconds):
        waits.append(wakeup)
        await wait_async(wakeup, 3_600)

    @service.once()
    async def handle(key):
        await asyncio.gather(increment(service), service.insert(key))

    monkeypatch.setattr(Wakeup, "wait_async", wait_for_ever)
    with locked_elsewhere(service):
        calls = await queue_up(service, handle, range(2))
    await asyncio.wait_for(asyncio.gather(*calls), PATIENCE)
    assert (service.stored(), service.stored("n", "totals")) == ([0, 1], [0, 2])
    # Each insert waits for its update, and the second call for the first one's write and commit.
    assert 3 <= len(waits) <= 6


@pytest.mark.parametrize("is_first_in_queue", [True, False])
@pytest.mark.usefixtures("endless_turns")  # so that it stays second
async def test_call_that_waits_for_one_document_does_not_keep_another(service, is_first_in_queue):
    @service.once()
    async def both(key):
        await increment(service, "b")
        await increment(service, "a")

    @service.once()
    async def only_b(key):
        await increment(service, "b")

    def waits_only_for_a():
        queues = QUEUES.by_document.copy()
        return [bson.decode(key.selector) for key in queues] == [{"_id": "a"}]

    with locked_elsewhere(service):
        calls = [] if is_first_in_queue else await queue_up(service, counting(service), [0])
        with locked_elsewhere(service, "b"):
            calls += await queue_up(service, both, [1])
        await asyncio.to_thread(eventually, waits_only_for_a)
        for key in range(5):
            await done(only_b(key))
        assert not any(call.done() for call in calls)
    await asyncio.gather(*calls)
    assert service.stored("n", "totals") == [len(calls), 6]


@pytest.mark.usefixtures("endless_turns")
async def test_oldest_call_gets_both_documents_that_a_younger_one_waits_for(service, monkeypatch):
    # As after a long contention: the first call is overdue, and the second gives nothing up.
    monkeypatch.setattr("saferetry._engine.transaction.contention._PATIENCE", 0)
    monkeypatch.setattr("saferetry._engine.transaction.contention.Contention._patience", math.inf)

    @service.once()
    async def one_by_one(key):
        await increment(service, "a")
        await increment(service, "b")

    @service.once()
    async def together(key):
        updates = [UpdateOne({"_id": name}, INCREMENT) for name in "ab"]
        await done(service.db.totals.bulk_write(updates))

    @service.once()
    async def only_b(key):
        await increment(service, "b")

    with locked_elsewhere(service):
        calls = await queue_up(service, one_by_one, [0])
        with locked_elsewhere(service, "b"):  # so that the bulk write finds a queue for both
            [other] = await queue_up(service, only_b, [1])
            calls.append(await start(service, lambda: together(2), until_queued=4))
        await other
    await asyncio.wait_for(asyncio.gather(*calls), PATIENCE)
    assert (service.runs, service.stored("n", "totals")) == (3, [2, 3])


@pytest.mark.usefixtures("endless_turns")
async def test_late_statement_of_a_waiting_call_is_reaped(service, admin, monkeypatch):
    monkeypatch.setattr("saferetry._client.retry.reaper._MAX_IDLE", 0.2)

    @service.once()
    async def both(key):
        await increment(service, "b")
        await increment(service, "a")

    @service.once(timeout=40)  # before the server itself ends the transaction
    async def only_b(key):
        await increment(service, "b")

    with locked_elsewhere(service):
        calls = await queue_up(service, counting(service), [0])
        calls += await queue_up(service, both, [1])
        [sent] = [c for c in service.log.commands("update") if c["updates"][0]["q"] == {"_id": "b"}]
        late = {name: value for name, value in sent.items() if not name.startswith("$")}
        late["txnNumber"] = bson.Int64(sent["txnNumber"] + 1)
        with admin.start_session() as session:  # as if the network had delayed it past the abort
            session._materialize()
            session._server_session.session_id = sent["lsid"]
            session._server_session.mark_dirty()
            service.plain_db.command(late, session=session)
        await done(only_b(2))
    await asyncio.gather(*calls)
    assert service.stored("n", "totals") == [2, 2]
