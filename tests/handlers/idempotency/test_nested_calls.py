"""A nested handler joins its caller's transaction and can be rolled back on its own."""

import asyncio
from contextlib import suppress
from itertools import islice
from typing import Any

import pytest
from pymongo.errors import DuplicateKeyError

from saferetry import outside_transaction
from tests.support.driving import done
from tests.support.service import async_only, sync_only


async def test_nested_call_joins_the_transaction_and_is_deduplicated(service):
    @service.once("line")
    async def book(line: int) -> int:
        await done(service.db.c.insert_one({"line": line}))
        return line * 10

    @service.once()
    async def order(key: str, lines: list[int]) -> list[int]:
        return [await done(book(line)) for line in lines]

    await done(book(2))
    service.proxy.arm(command="insert", skip=2)
    assert await done(order("k", [1, 2, 3])) == [10, 20, 30]
    assert await done(book(3)) == 30
    assert service.stored("line") == [1, 2, 3]


async def test_handler_may_call_itself(service):
    @service.once()
    async def handle(key: str, depth: int) -> None:
        await service.insert(depth)
        if depth:
            await done(handle(key, depth - 1))

    await done(handle("k", 3))
    await done(handle("k", 3))
    assert service.stored() == [0, 1, 2, 3]


async def test_failed_nested_call_leaves_no_partial_writes(service):
    @service.once("line")
    async def book(line: int) -> None:
        await service.insert(line)
        if line == 1:
            raise ValueError(line)

    @service.once()
    async def order(key: str) -> None:
        for line in range(3):
            with suppress(ValueError):
                await done(book(line))

    await done(order("k"))
    assert service.stored() == [0, 2]
    with pytest.raises(ValueError, match="1"):
        await done(book(1))


@async_only
async def test_timed_out_nested_call_leaves_no_partial_writes(service):
    timeouts = []

    @service.once()
    async def pay(key: str) -> None:
        await service.insert("from")
        while timeouts:
            timeouts.pop().reschedule(0)
        await asyncio.sleep(0.3)
        await service.insert("to")

    @service.once()
    async def checkout(key: str) -> str:
        await service.insert(key)
        try:
            await (with_timeout if key == "first" else shielded)("7")
        except TimeoutError:
            return "later"
        return "paid"

    async def with_timeout(key: str) -> None:
        async with asyncio.timeout(None) as timeout:
            timeouts.append(timeout)
            await pay(key)

    async def shielded(key: str) -> None:
        await asyncio.wait_for(asyncio.shield(pay(key)), 0.1)

    assert await checkout("first") == "later"
    assert service.stored() == ["first"]
    # The shielded call continues, and the commit waits for it.
    assert await checkout("second") == "later"
    assert service.stored() == ["first", "from", "second", "to"]
    await pay("7")
    assert service.stored() == ["first", "from", "second", "to"]


@async_only
async def test_in_flight_write_of_a_failed_nested_call_is_rolled_back(service):
    async def check() -> None:
        await asyncio.sleep(0.05)
        if service.runs == 2:
            raise ValueError

    @service.once()
    async def pay(key: str) -> None:
        await asyncio.gather(
            done(service.db.c.update_one({"_id": 1}, {"$inc": {"n": 5}}, upsert=True)), check()
        )

    @service.once()
    async def order(key: str) -> None:
        with suppress(ValueError):
            await pay(key)
        await pay(key)

    service.proxy.arm(command="update", mode="delay_reply", delay=0.2)
    await order("k")
    assert service.stored("n") == [5]


@async_only
async def test_late_write_of_a_failed_nested_call_is_not_committed(service):
    async def later() -> None:
        await asyncio.sleep(0.1)
        await service.insert("later")

    async def fail() -> None:
        await service.insert("before")
        raise ValueError

    @service.once()
    async def pay(key: str) -> None:
        await asyncio.gather(later(), fail())

    @service.once()
    async def order(key: str) -> None:
        with suppress(ValueError):
            await pay(key)
        await asyncio.sleep(0.2)
        await service.insert(key)

    await order("k")
    assert service.stored() == ["k"]


@async_only
async def test_nested_calls_are_serialised_so_none_depends_on_rolled_back_writes(service):
    @service.once("order")
    async def order(order: int, *, is_refused: bool) -> None:
        with suppress(DuplicateKeyError):
            await service.insert("ann", "customers")
        await asyncio.sleep(0.05)
        if is_refused:
            raise ValueError
        await service.insert(order)

    @service.once()
    async def both(key: str) -> None:
        await asyncio.gather(
            order(1, is_refused=True), order(2, is_refused=False), return_exceptions=True
        )

    await both("k")
    assert (service.stored(), service.stored("_id", "customers")) == ([2], ["ann"])


@sync_only
async def test_cursor_resumes_after_the_documents_a_failed_nested_call_read(service):
    service.plain_db.rows.insert_many([{"_id": row} for row in range(60)])

    @service.once()
    async def copy(key: str) -> None:
        rows: Any = service.db.rows.find(sort=[("_id", 1)], batch_size=10)

        @service.once("part")
        async def copy_part(part: int) -> None:
            for row in islice(rows, 10):
                await service.insert(row["_id"])
            if part == 2:
                raise ValueError

        for part in range(6):
            with suppress(ValueError):
                await done(copy_part(part))

    await done(copy("k"))
    assert {*range(60)} - {*service.stored()} == {*range(20, 30)}


async def test_failed_nested_call_has_its_arguments_restored(service):
    @service.once("number")
    async def store(number: int, items: list[int]) -> None:
        while items:
            await service.insert(items.pop())
            if service.runs == 2:
                raise ValueError

    @service.once()
    async def order(key: str, items: list[int]) -> None:
        for _ in range(2):
            with suppress(ValueError):
                await done(store(7, items))

    await done(order("k", [1, 2, 3]))
    assert service.stored() == [1, 2, 3]


async def test_caller_that_catches_the_collision_of_a_nested_record_is_rerun(service):
    @service.once(name="reserve")
    async def reserve(key: str) -> None:
        await service.insert(f"reserved {key}")

    @service.once()
    async def order(key: str) -> None:
        runs.append(key)
        if len(runs) == 2:
            with outside_transaction():
                service.records.delete_many({})
        with suppress(Exception):
            await done(reserve(key))
        await service.insert(key)

    runs: list[str] = []
    await done(reserve("other"))
    # This stands in for a concurrent call's record that the transaction's lookup has not seen.
    service.records.create_index("_id.handler", unique=True)
    await done(order("k"))
    assert (service.stored(), len(runs)) == (["k", "reserved k", "reserved other"], 2)
