"""The load and the log of many concurrent calls do not grow with an outage."""

import asyncio
import logging
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from statistics import median

import pytest
from pymongo.errors import AutoReconnect, OperationFailure, WaitQueueTimeoutError

from saferetry import events
from saferetry._base import log_limit
from saferetry._client.retry.retry_log import RetryLog
from tests.support import fail_command
from tests.support.clock import shorten_backoff
from tests.support.driving import done
from tests.support.failpoints import hold_inserts
from tests.support.service import async_only

pytestmark = pytest.mark.extended

LOCK_TIMEOUT = 24
KEYS = [f"key {number:02}" for number in range(20)]


def failing(service, command, **fault):
    client = service.plain_db.client
    return fail_command(client, app_name=service.app.name, commands=[command], **fault)


def slow(service, command):
    return failing(service, command, blockConnection=True, blockTimeMS=300)


def inserting_handler(service, statements=1):
    service.plain_db.create_collection("c")

    @service.once()
    async def handle(key: str) -> None:
        for number in range(statements):
            await service.insert(f"{key} {number}")

    return handle


async def test_first_calls_create_the_index_once(service):
    handle = inserting_handler(service)
    with slow(service, "listIndexes"):
        await service.call_concurrently(handle, *KEYS)
    assert service.log.sends("listIndexes") == service.log.sends("createIndexes") == 1
    assert len(service.stored()) == len(KEYS)


async def test_first_publishing_calls_create_the_outbox_once(service):
    @service.once()
    async def handle(key: str) -> None:
        service.app.publish("orders", key.encode())

    with slow(service, "listIndexes"):
        await service.call_concurrently(handle, *KEYS)
    listed = [command["listIndexes"] for command in service.log.commands("listIndexes")]
    assert listed == ["saferetry_records", "saferetry_outbox"]
    assert service.plain_db.saferetry_outbox.count_documents({}) == len(KEYS)


async def test_one_call_takes_over_an_index_that_another_has_failed_to_create(service):
    handle = inserting_handler(service)

    async def call(number: int) -> int | None:
        try:
            return await done(handle(KEYS[number]))
        except OperationFailure as exc:
            return exc.code

    fault = {"blockConnection": True, "blockTimeMS": 300, "errorCode": 13}
    with failing(service, "listIndexes", times=1, **fault):
        codes = await service.api.run_concurrently(call, len(KEYS))
    assert [code for code in codes if code] == [13]
    assert service.log.sends("listIndexes") == 2


async def test_call_does_not_depend_on_a_stuck_first_call(service, monkeypatch):
    monkeypatch.setattr("saferetry._engine.attempt.setup._MAX_WAIT", 0.01)
    handle = inserting_handler(service)
    with failing(service, "listIndexes", times=1, blockConnection=True, blockTimeMS=2_000):
        await service.call_concurrently(handle, *KEYS[:2])
    assert service.log.sends("listIndexes") == 2


async def test_slow_statements_add_no_lookup(service, monkeypatch):
    monkeypatch.setattr("saferetry._engine.transaction.transaction._SLOW_STATEMENT", 0)
    await done(inserting_handler(service, statements=10)("key"))
    assert service.log.sends("find") == 1


async def test_slow_server_gets_no_more_commands_than_a_fast_one(service):
    handle = inserting_handler(service, statements=2)
    await done(handle("first"))
    service.log.clear()
    with slow(service, "insert"):
        await done(handle("key"))
    sends = [service.log.sends(name) for name in ("find", "insert", "commitTransaction")]
    assert sends == [1, 3, 1]


async def test_calls_keep_their_place_and_transaction_in_an_exhausted_pool(service):
    service.connect(maxPoolSize=1, waitQueueTimeoutMS=1)
    handle = inserting_handler(service, statements=2)
    await done(handle("first"))
    service.log.clear()
    retries = []
    stop = events.listen(lambda event: event.kind == "again" and retries.append(event))
    try:
        with failing(service, "insert", blockConnection=True, blockTimeMS=10):
            await service.call_concurrently(handle, *KEYS)
    finally:
        stop()
    assert service.log.sends("insert") == 3 * len(KEYS)
    assert service.log.sends("commitTransaction") == len(KEYS)
    assert retries == []


async def test_wait_for_a_connection_ends_with_the_retry_budget(service):
    service.connect(maxPoolSize=1, waitQueueTimeoutMS=1, handler_retry_ms=200, socketTimeoutMS=0)
    handle = inserting_handler(service)
    with ThreadPoolExecutor(1) as pool:
        with hold_inserts(service.plain_db.client, service.db.held.full_name):
            if service.api.is_async:
                holder = asyncio.ensure_future(service.db.held.insert_one({}))
            else:
                holder = asyncio.wrap_future(pool.submit(service.db.held.insert_one, {}))
            await service.wait_until(lambda: service.log.sends("insert"))
            with pytest.raises(WaitQueueTimeoutError):
                await done(handle("key"))
        await holder


@async_only
async def test_task_that_outlives_a_call_has_the_configured_wait_queue_timeout(service):
    service.connect(waitQueueTimeoutMS=5_000)
    has_returned = asyncio.Event()
    tasks = []

    async def timeout_afterwards() -> float:
        await has_returned.wait()
        return service.client.options.pool_options.wait_queue_timeout

    @service.once()
    async def handle(key: str) -> None:
        tasks.append(asyncio.create_task(timeout_afterwards()))

    await handle("key")
    has_returned.set()
    assert await tasks[0] == 5


async def test_rejected_calls_stop_retrying_until_one_gets_through(service, monkeypatch):
    monkeypatch.setattr("saferetry._client.retry.pacing._UNPACED_CALLS", 1)
    shorten_backoff(monkeypatch, 1_000, "PACED_CALL")
    shorten_backoff(monkeypatch, 0.2, "TRANSACTION")
    service.connect(handler_retry_ms=1_000_000)
    handle = inserting_handler(service)

    def attempts() -> list[int]:
        sends = Counter(command["comment"] for command in service.log.commands("insert"))
        return sorted(sends.values())

    async def call_or_end_fault(number: int) -> list[int] | None:
        if number < len(KEYS):
            return await done(handle(KEYS[number]))
        await service.wait_until(lambda: sum(sends > 1 for sends in attempts()) == len(KEYS))
        await done(service.sleep(1))
        during_fault = attempts()
        with failing(service, "insert", errorCode=LOCK_TIMEOUT, times=1):  # replaces the fault
            await done(handle("last"))
        return during_fault

    with failing(service, "insert", errorCode=LOCK_TIMEOUT):
        *_, during_fault = await service.api.run_concurrently(call_or_end_fault, len(KEYS) + 1)
    assert median(during_fault) == 2
    assert len(service.stored()) == len(KEYS) + 1


async def test_paced_call_retries_by_itself_if_no_other_gets_through(service, monkeypatch):
    monkeypatch.setattr("saferetry._client.retry.pacing._UNPACED_CALLS", 0)
    shorten_backoff(monkeypatch, 0, "PACED_CALL")
    with failing(service, "insert", errorCode=LOCK_TIMEOUT, times=3):
        await done(inserting_handler(service)("k"))
    assert len(service.stored()) == 1


def report_overdue_call():
    RetryLog().warn_if_overdue(AutoReconnect(), 1, started=0.0)


def report_failure(kind, exc):
    events.emit(kind, app=None, handler="insert", seconds=0.0, exc=exc)


@pytest.mark.parametrize(
    "report",
    [
        report_overdue_call,
        lambda: report_failure("gave_up", AutoReconnect()),
        lambda: report_failure("failed", AutoReconnect()),
    ],
    ids=["overdue", "gave_up", "failed"],
)
def test_warnings_about_an_outage_are_limited_in_each_period(report, caplog, driven_clock):
    caplog.set_level(logging.INFO, "saferetry")
    for _period in range(2):
        caplog.clear()
        for _call in range(100):
            report()
        levels = [record.levelname for record in caplog.records]
        assert levels == ["WARNING"] * 10 + ["INFO"] * 90
        assert caplog.messages[9].endswith("for 30 s, more of these are logged at INFO")
        driven_clock.advance(30)


def test_handlers_own_failures_are_always_warnings(caplog):
    for _call in range(2 * log_limit.MAX_WARNINGS):
        report_failure("failed", ValueError())
    assert len(caplog.records) == 2 * log_limit.MAX_WARNINGS
