"""Cancellation of an async call, or of one of its operations."""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any

import anyio
import pymongo
import pytest

from tests.support import Fault, running, wait_until_idle
from tests.support.driving import done
from tests.support.handlers import fails_early
from tests.support.service import async_only

Write = Callable[[], Coroutine[Any, Any, None]]

BEFORE_EXPIRY = 25  # seconds; the server itself aborts a transaction after 60


async def in_a_gather(write: Write) -> None:
    with pytest.raises(ValueError):  # noqa: PT011 - raised by `fails_early`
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


@async_only
@pytest.mark.parametrize("abandon", [in_a_gather, in_a_task_group, in_a_shield, with_a_time_limit])
async def test_write_cancelled_in_flight_is_applied_at_most_once(service, abandon):
    @service.once()
    async def handle(key: str) -> None:
        await service.insert("first")
        await abandon(lambda: service.insert(f"second, {service.runs}"))

    service.proxy.arm(b"second", "delay_reply", delay=0.1)
    try:
        await handle("k")
    except TimeoutError:
        assert service.stored() == []
    else:
        assert service.stored() in (["first"], ["first", "second, 1"])
    assert service.runs == 1


@async_only
async def test_cancellation_kills_the_operation_on_the_server(service):
    admin = service.plain_db.client
    service.plain_db.c.insert_one({"_id": 1})
    service.connect(socketTimeoutMS=0)  # and so no maxTimeMS

    @service.once()
    async def handle(key: str) -> None:
        await service.db.c.update_one({"$where": "sleep(600000) || true"}, {"$set": {"n": 1}})

    call = asyncio.ensure_future(handle("k"))
    await service.wait_until(
        lambda: service.log.sends("update") and running(admin, service.app.name)
    )
    call.cancel()
    await asyncio.wait([call], timeout=BEFORE_EXPIRY)
    assert call.cancelled()
    wait_until_idle(admin, service.app.name, timeout=BEFORE_EXPIRY)


@async_only
async def test_call_cancelled_at_any_command_and_repeated_takes_effect_once(service):
    @service.once()
    async def handle(key: int) -> None:
        await service.insert(f"{key}/1")
        await service.insert(f"{key}/2")

    await handle(1)
    loop = asyncio.get_running_loop()
    # Record lookup, two inserts, record insert and commit.
    for command_index in range(5):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(None) as timeout:
                # Expire a little later, when the driver is waiting for the reply.
                expire = partial(
                    loop.call_soon_threadsafe, loop.call_later, 0.02, timeout.reschedule, 0
                )
                service.proxy.arm(mode="drop_reply", skip=command_index, on_hit=expire)
                await handle(2)
    await handle(2)
    assert service.stored() == ["1/1", "1/2", "2/1", "2/2"]


@async_only
async def test_anyio_cancellation_ends_the_call_and_releases_its_locks(service):
    @service.once()
    async def handle(key: str) -> None:
        await service.insert(key)
        scope.cancel()
        await asyncio.Event().wait()

    with anyio.CancelScope() as scope:
        await handle("k")
    assert scope.cancelled_caught
    assert service.stored() == []
    # A plain client reaps nothing.
    with pymongo.timeout(BEFORE_EXPIRY):
        await asyncio.to_thread(service.plain_db.c.insert_one, {"_id": "k"})


SLOW_FILTER = {"$where": "sleep(600) || true"}


@async_only
async def test_late_kill_of_a_cancelled_transaction_spares_the_next_write(service):
    @service.once()
    async def handle(key: str) -> None:
        await service.insert(key)
        # Cancel the call while its transaction is being aborted.
        asyncio.get_running_loop().call_later(0.1, call.cancel)
        raise ValueError

    await service.insert("k")
    call = asyncio.ensure_future(handle("l"))
    faults = {"abortTransaction": Fault("cut"), "killSessions": Fault("delay", delay=0.3)}
    service.proxy.follow(lambda command, _frame: faults.pop(command, None))
    with pytest.raises(asyncio.CancelledError):
        await call
    await done(service.db.c.update_one(SLOW_FILTER, {"$inc": {"n": 1}}))
    assert service.stored("n") == [1]
