"""Asyncio tasks that a handler starts, including those that outlive it."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from typing import Any

import pytest

from saferetry.errors import TransactionUsageError
from tests.support import PATIENCE
from tests.support.handlers import HandlerError, fails_early
from tests.support.service import async_only, sync_only


@async_only
async def test_concurrent_tasks_share_one_transaction(service):
    @service.once()
    async def handle(key: str) -> None:
        async with asyncio.TaskGroup() as group:
            for number in range(20):
                group.create_task(service.insert(number))

    await handle("first")
    service.plain_db.c.delete_many({})
    service.proxy.arm(command="insert", skip=10)
    await handle("k")
    assert len(service.stored()) == 20
    assert service.runs == 2


@async_only
async def test_commit_waits_for_writes_of_unawaited_tasks(service):
    tasks: list[asyncio.Task[None]] = []

    @service.once()
    async def handle(key: int) -> None:
        tasks.extend(asyncio.create_task(service.insert(f"{key}/{number}")) for number in range(4))

    for key in range(5):
        await handle(key)
        assert len(service.stored()) == 4 * (key + 1)
        assert service.plain_db.saferetry_records.count_documents({}) == key + 1


@async_only
async def test_background_writer_outlives_the_call_that_started_it(service):
    queue: asyncio.Queue[int] = asyncio.Queue()
    writers: list[asyncio.Task[None]] = []

    async def write() -> None:
        while True:
            await service.insert(await queue.get())
            queue.task_done()

    @service.once()
    async def handle(key: int) -> None:
        if not writers:
            writers.append(asyncio.create_task(write()))
        await service.insert(key, "log")
        queue.put_nowait(key)

    for key in range(20):
        await handle(key)
    async with asyncio.timeout(PATIENCE):
        await queue.join()
    writers[0].cancel()
    assert len(service.stored()) == 20


@async_only
async def test_write_started_during_the_commit_runs_outside_the_transaction(service):
    tasks = list[Any]()

    async def later() -> None:
        await service.wait_until(lambda: service.log.sends("commitTransaction"))
        await service.insert("later")
        await greet("ann")

    @service.once("name")
    async def greet(name: str) -> None:
        await service.insert(name)
        if not tasks:
            tasks.append(asyncio.create_task(later()))

    service.proxy.arm(command="commitTransaction", mode="delay_reply", delay=0.3)
    await greet("ann")
    await tasks[0]
    assert (service.stored(), service.runs) == (["ann", "later"], 1)


@async_only
async def test_task_of_a_call_without_writes_runs_outside_the_transaction(service):
    tasks = list[Any]()
    has_returned = asyncio.Event()

    async def later() -> None:
        await has_returned.wait()
        await service.insert("later")

    @service.once()
    async def look(key: str) -> None:
        tasks.append(asyncio.create_task(later()))

    await look("k")
    has_returned.set()
    await tasks[0]
    assert service.stored() == ["later"]


@async_only
async def test_write_by_a_task_of_a_failed_call_is_refused(service):
    tasks: list[asyncio.Task[None]] = []
    has_failed = asyncio.Event()

    async def write_later() -> None:
        await has_failed.wait()
        await service.insert("later")

    @service.once()
    async def handle(key: str) -> None:
        tasks.append(asyncio.create_task(write_later()))
        await fails_early()

    with pytest.raises(ValueError):  # noqa: PT011 - raised by `fails_early`
        await handle("k")
    has_failed.set()
    with pytest.raises(TransactionUsageError, match="let it wait for its tasks"):
        await tasks[0]


@async_only
async def test_commit_waits_for_consecutive_writes_of_unawaited_tasks(service):
    tasks = []

    async def write():
        for number in range(8):
            await service.insert(number)

    @service.once()
    async def handle(key):
        tasks.append(asyncio.create_task(write()))

    await handle("k")
    await asyncio.gather(*tasks)
    assert service.log.names()[-1] == "commitTransaction"
    assert service.stored() == list(range(8))


@async_only
@pytest.mark.usefixtures("driven_clock")
async def test_nothing_is_committed_if_a_tasks_nested_call_does_not_end(service):
    service.connect(handler_retry_ms=2_000)
    tasks = []
    has_written = asyncio.Event()

    @service.once()
    async def stuck(key):
        await service.insert("half")
        has_written.set()
        await asyncio.Event().wait()

    @service.once()
    async def handle(key):
        await service.insert(key)
        tasks.append(asyncio.create_task(stuck(key)))
        await has_written.wait()

    with pytest.raises(TimeoutError, match="another thread or task did not end"):
        await handle("k")
    tasks[0].cancel()
    await asyncio.wait(tasks)
    assert (service.stored(), service.records.count_documents({})) == ([], 0)


@sync_only
async def test_message_published_during_the_commit_is_refused(service):
    contexts, refusals = [], []

    def publish():
        try:
            contexts[0].run(service.app.publish, "topic", b"value")
        except TransactionUsageError as exc:
            refusals.append(exc)

    @service.once()
    async def handle(key):
        await service.insert(key)
        contexts.append(copy_context())

    service.proxy.arm(command="commitTransaction", mode="delay", on_hit=publish)
    handle("k")
    assert "nothing will be sent" in str(*refusals)
    assert service.stored() == ["k"]


@sync_only
async def test_thread_of_a_failed_nested_call_cannot_write_with_another_client(service, caplog):
    other = service.api.client(service.proxy.uri())[service.plain_db.name]
    contexts = []

    @service.once()
    async def nested(key):
        contexts.append(copy_context())
        raise HandlerError

    @service.once()
    async def handle(key):
        with pytest.raises(HandlerError):
            nested(key)
        with ThreadPoolExecutor(1, "straggler") as pool:
            late = pool.submit(contexts[0].run, other.c.insert_one, {"_id": "late"})
        with pytest.raises(TransactionUsageError, match="let it wait for its tasks"):
            late.result()
        await service.insert(key)

    handle("k")
    assert service.stored() == ["k"]
    assert "the thread straggler_0 was started in the handler" in caplog.text
