"""Handlers that do several things at once, give some of them up, or are interrupted."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any

import anyio
import pytest

from saferetry.errors import RefusedInRecordError
from tests.support import wait_until_idle
from tests.support.driving import done
from tests.support.recording import Records

for_threads = pytest.mark.parametrize("api", ["sync"], indirect=True)
for_asyncio = pytest.mark.parametrize("api", ["async"], indirect=True)
Write = Callable[[], Coroutine[Any, Any, None]]


async def fails_early() -> None:
    await asyncio.sleep(0.01)
    raise ValueError


async def in_a_gather(write: Write) -> None:
    with pytest.raises(ValueError):  # noqa: PT011 - that of `fails_early`
        await asyncio.gather(write(), fails_early())


async def in_a_task_group(write: Write) -> None:
    with pytest.raises(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(write())
            group.create_task(fails_early())


async def in_a_shield(write: Write) -> None:
    with suppress(TimeoutError):
        await asyncio.wait_for(asyncio.shield(write()), 0.01)


async def with_a_time_limit(write: Write) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(0.05):
            await write()


@for_asyncio
@pytest.mark.parametrize("part", [in_a_gather, in_a_task_group, in_a_shield, with_a_time_limit])
async def test_a_write_given_up_on_its_way_is_there_once_or_not_at_all(
    records: Records, part: Callable[[Write], Awaitable[None]]
) -> None:
    @records.once()
    async def handle(key: str) -> None:
        await records.insert("first")
        await part(lambda: records.insert(f"second, {records.runs}"))

    records.proxy.arm(b"second", "delay_reply", delay=0.1)
    try:
        await handle("k")
    except TimeoutError:
        assert records.found() == []
    else:
        assert records.found() in (["first"], ["first", "second, 1"])
    assert records.runs == 1


@pytest.mark.parametrize("api", ["async"], indirect=True)
async def test_what_a_cancelled_record_has_at_work_on_the_server_ends_with_it(
    records: Records,
) -> None:
    records.real.c.insert_one({"_id": 1})

    @records.once()
    async def handle(key: str) -> None:
        await records.db.c.update_one({"$where": "sleep(6000) || true"}, {"$set": {"n": 1}})

    began = time.monotonic()
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.5):
            await handle("k")
    assert time.monotonic() - began < 3
    wait_until_idle(records.real.client, records.app.name, timeout=2)


@for_asyncio
async def test_tasks_that_a_handler_leaves_behind_are_waited_for(records: Records) -> None:
    tasks: list[asyncio.Task[None]] = []

    @records.once()
    async def handle(key: int) -> None:
        tasks.extend(asyncio.create_task(records.insert(f"{key}/{number}")) for number in range(4))

    for key in range(5):
        await handle(key)
        assert len(records.found()) == 4 * (key + 1)


@for_asyncio
async def test_a_writer_in_the_background_outlives_the_record_that_started_it(
    records: Records,
) -> None:
    queue: asyncio.Queue[int] = asyncio.Queue()
    writers: list[asyncio.Task[None]] = []

    async def write() -> None:
        while True:
            await records.insert(await queue.get())
            queue.task_done()

    @records.once()
    async def handle(key: int) -> None:
        if not writers:
            writers.append(asyncio.create_task(write()))
        await records.insert(key, "log")
        queue.put_nowait(key)

    for key in range(20):
        await handle(key)
    async with asyncio.timeout(5):
        await queue.join()
    writers[0].cancel()
    assert len(records.found()) == 20


@for_asyncio
async def test_what_is_left_of_a_failed_record_is_refused(records: Records) -> None:
    left: list[asyncio.Task[None]] = []
    is_over = asyncio.Event()

    async def write_later() -> None:
        await is_over.wait()
        await records.insert("later")

    @records.once()
    async def handle(key: str) -> None:
        left.append(asyncio.create_task(write_later()))
        await fails_early()

    with pytest.raises(ValueError):  # noqa: PT011 - that of `fails_early`
        await handle("k")
    is_over.set()
    with pytest.raises(RefusedInRecordError, match="let it wait for its tasks"):
        await left[0]


@for_asyncio
async def test_many_writes_at_once_are_one_transaction(records: Records) -> None:
    @records.once()
    async def handle(key: str) -> None:
        async with asyncio.TaskGroup() as group:
            for number in range(20):
                group.create_task(records.insert(number))

    await handle("first")
    records.real.c.delete_many({})
    records.proxy.arm(command="insert", skip=10)
    await handle("k")
    assert len(records.found()) == 20
    assert records.runs == 2


@for_asyncio
async def test_a_call_that_is_cancelled_anywhere_and_repeated_takes_effect_once(
    records: Records,
) -> None:
    @records.once()
    async def handle(key: int) -> None:
        await records.insert(f"{key}/1")
        await records.insert(f"{key}/2")

    await handle(1)
    for cut in range(5):  # the look, two inserts, the entry, the commit
        records.proxy.arm(mode="delay_reply", skip=cut, delay=0.2)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(handle(2), 0.1)
    await handle(2)
    assert records.found() == ["1/1", "1/2", "2/1", "2/2"]


@for_threads
async def test_threads_take_part_if_they_get_the_context(records: Records) -> None:
    @records.once()
    async def handle(key: str) -> None:
        await records.insert("first")
        with ThreadPoolExecutor(4) as pool:
            for number in range(8):
                pool.submit(copy_context().run, records.db.c.insert_one, {"number": number})
        await records.insert("last")

    records.proxy.arm(b"last")
    handle("k")
    assert records.runs == 1
    assert len(records.found()) == 10


@for_threads
@pytest.mark.filterwarnings("ignore:MongoClient opened before fork")
async def test_a_child_process_is_outside_the_record_in_which_it_was_forked(
    records: Records,
) -> None:
    @records.app.once(key="key")
    def handle(key: str) -> None:
        records.db.c.insert_one({"_id": "parent"})
        child = os.fork()
        if not child:
            try:
                records.db.c.insert_one({"_id": "child"})
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        raise ValueError

    with pytest.raises(ValueError):  # noqa: PT011 - the handler's
        handle("k")
    assert records.found() == ["child"]


class SoftTimeLimitExceeded(Exception):  # noqa: N818 - Celery's name
    """Raised by a signal handler, anywhere."""


@for_threads
async def test_a_soft_time_limit_that_strikes_in_any_statement_adds_nothing_to_what_it_cut(
    records: Records,
) -> None:
    def strike(*_: object) -> None:
        raise SoftTimeLimitExceeded

    @records.once()
    async def handle(key: int) -> None:
        for number in range(2):
            try:
                await records.insert(f"{key}/{number}")
            except SoftTimeLimitExceeded:
                await records.insert(f"{key}/{number}, instead")

    handle("first")
    before = signal.signal(signal.SIGALRM, strike)
    for cut in range(5):  # the look, two inserts, the entry, the commit
        records.proxy.arm(
            mode="delay_reply",
            skip=cut,
            delay=0.1,
            on_hit=lambda: os.kill(os.getpid(), signal.SIGALRM),
        )
        with suppress(SoftTimeLimitExceeded):
            handle(cut)
        handle(cut)
        assert len(records.found()) == 2 * (cut + 2)
    signal.signal(signal.SIGALRM, before)


@for_threads
async def test_what_a_signal_handler_writes_while_a_statement_waits_is_no_part_of_the_record(
    records: Records,
) -> None:
    @records.once()
    async def handle(key: str) -> None:
        for number in range(3):
            await records.insert(f"{key}/{number}")

    handle("first")
    before = signal.signal(signal.SIGALRM, lambda *_: records.db.signals.insert_one({}))
    strike = partial(os.kill, os.getpid(), signal.SIGALRM)
    records.proxy.arm(command="insert", mode="delay_reply", skip=1, delay=0.1, on_hit=strike)
    handle("k")
    signal.signal(signal.SIGALRM, before)
    assert len(records.found()) == 6
    assert records.real.signals.count_documents({}) == 1


@for_asyncio
async def test_a_call_that_anyio_cancels_at_each_await_ends_and_frees_its_locks(
    records: Records,
) -> None:
    @records.once()
    async def handle(key: str, seconds: float) -> None:
        await records.insert(key)
        await asyncio.sleep(seconds)

    with anyio.move_on_after(0.2) as scope:
        await handle("k", 60)
    assert scope.cancelled_caught
    assert records.found() == []
    await asyncio.wait_for(done(records.db.c.insert_one({"_id": "k"})), 2)


async def test_what_a_handler_sets_in_a_context_variable_stays(records: Records) -> None:
    user: ContextVar[str] = ContextVar("user", default="nobody")

    @records.once()
    async def log_in(key: str) -> None:
        await records.insert(key)
        user.set(key)

    await done(log_in("ann"))
    assert user.get() == "ann"
    await records.insert("outside")
    assert records.found() == ["ann", "outside"]
