"""Functions inside others, tasks that outlive them, and what a function holds when its commands are made again."""

from __future__ import annotations

import asyncio
import threading
from collections import UserDict
from contextlib import suppress
from dataclasses import dataclass, field
from decimal import Decimal
from itertools import islice
from types import SimpleNamespace
from typing import Any

import pytest
from pymongo.errors import DuplicateKeyError, OperationFailure

from tests.support.driving import done
from tests.support.recording import Records

only_tasks = pytest.mark.parametrize("api", ["async"], indirect=True)
only_threads = pytest.mark.parametrize("api", ["sync"], indirect=True)


async def test_a_write_that_finds_nothing_to_change_is_no_work_done(records: Records) -> None:
    @records.once("order")
    async def ship(order: int) -> None:
        change = {"$set": {"is_shipped": True}}
        if (
            await done(
                records.db.orders.find_one_and_update({"_id": order, "is_paid": True}, change)
            )
            is not None
        ):
            await records.insert(order)

    records.real.orders.insert_one({"_id": 7})
    await done(ship(7))
    records.real.orders.update_one({"_id": 7}, {"$set": {"is_paid": True}})
    await done(ship(7))
    await done(ship(7))
    assert (records.found(), records.runs) == ([7], 2)


@only_tasks
async def test_functions_inside_another_one_take_turns_as_one_may_build_on_what_is_undone(
    records: Records,
) -> None:
    @records.once("order")
    async def order(order: int, *, is_refused: bool) -> None:
        with suppress(DuplicateKeyError):
            await records.insert("ann", "customers")
        await asyncio.sleep(0.05)
        if is_refused:
            raise ValueError
        await records.insert(order)

    @records.once()
    async def both(key: str) -> None:
        await asyncio.gather(
            order(1, is_refused=True), order(2, is_refused=False), return_exceptions=True
        )

    await both("k")
    assert (records.found(), records.found("_id", "customers")) == ([2], ["ann"])


@only_tasks
async def test_what_a_failed_function_still_does_is_no_part_of_the_one_around_it(
    records: Records,
) -> None:
    async def later() -> None:
        await asyncio.sleep(0.1)
        await records.insert("later")

    async def fail() -> None:
        await records.insert("before")
        raise ValueError

    @records.once()
    async def pay(key: str) -> None:
        await asyncio.gather(later(), fail())

    @records.once()
    async def order(key: str) -> None:
        with suppress(ValueError):
            await pay(key)
        await asyncio.sleep(0.2)
        await records.insert(key)

    await order("k")
    assert records.found() == ["k"]


@only_tasks
async def test_a_task_that_is_left_behind_writes_on_its_own_also_during_the_commit(
    records: Records,
) -> None:
    tasks = list[Any]()

    async def later() -> None:
        await asyncio.sleep(0.1)
        await records.insert("later")
        await greet("ann")

    @records.once("name")
    async def greet(name: str) -> None:
        await records.insert(name)
        if not tasks:
            tasks.append(asyncio.create_task(later()))

    records.proxy.arm(command="commitTransaction", mode="delay_reply", delay=0.3)
    await greet("ann")
    await tasks[0]
    assert (records.found(), records.runs) == (["ann", "later"], 1)


@only_threads
async def test_a_cursor_goes_on_behind_what_a_failed_function_has_read(records: Records) -> None:
    records.real.rows.insert_many([{"_id": row} for row in range(60)])

    @records.once()
    async def copy(key: str) -> None:
        rows: Any = records.db.rows.find(sort=[("_id", 1)], batch_size=10)

        @records.once("part")
        async def copy_part(part: int) -> None:
            for row in islice(rows, 10):
                await records.insert(row["_id"])
            if part == 2:
                raise ValueError

        for part in range(6):
            with suppress(ValueError):
                await done(copy_part(part))

    await done(copy("k"))
    assert {*range(60)} - {*records.found()} == {*range(20, 30)}


async def test_a_failed_function_gets_its_arguments_back_for_the_next_call(
    records: Records,
) -> None:
    @records.once("number")
    async def store(number: int, items: list[int]) -> None:
        while items:
            await records.insert(items.pop())
            if records.runs == 2:
                raise ValueError

    @records.once()
    async def order(key: str, items: list[int]) -> None:
        for _ in range(2):
            with suppress(ValueError):
                await done(store(7, items))

    await done(order("k", [1, 2, 3]))
    assert records.found() == [1, 2, 3]


async def test_a_function_inside_another_one_runs_again_after_the_errors_that_it_names(
    records: Records,
) -> None:
    @records.once(retry_on=ValueError)
    async def pay(key: str) -> None:
        await done(records.db.c.insert_one({}))
        if records.runs < 4:
            raise ValueError

    @records.once()
    async def order(key: str) -> None:
        await done(pay(key))

    await done(order("k"))
    assert (len(records.found()), records.runs) == (1, 4)


async def test_a_function_that_always_fails_is_not_run_again_for_longer_than_a_records_time(
    records: Records,
) -> None:
    records.connect(record_ms=300)

    @records.once(retry_on=ValueError)
    async def fail(key: str) -> None:
        await records.insert(key)
        await done(records.pause(0.1))
        raise ValueError

    with pytest.raises(ValueError):  # noqa: PT011
        await done(fail("k"))
    assert records.runs < 8


@pytest.mark.usefixtures("handlers_run_again")
async def test_the_callers_documents_have_the_ids_that_are_stored(records: Records) -> None:
    @records.once()
    async def store(key: str, items: list[dict[str, Any]]) -> None:
        for item in items:
            await done(records.db.c.insert_one(item))

    item: dict[str, Any] = {"sku": 7}
    records.proxy.arm(command="insert", skip=1)
    await done(store("k", [item, {"sku": 8}]))
    assert records.runs == 2
    assert item["_id"] in records.found()


async def test_what_is_made_again_after_an_expected_error_is_what_was_sent(
    records: Records,
) -> None:
    """Whatever mapping it was, and with the `_id` that an object mapper puts into `$set`."""
    records.real.c.insert_one({"_id": "known"})

    @records.once()
    async def handle(key: str) -> None:
        line: Any = UserDict(amount=0)
        for line["amount"] in range(3):
            await done(records.db.lines.insert_one(UserDict(line)))
            await done(
                records.db.totals.update_one({"_id": line["amount"]}, {"$set": line}, upsert=True)
            )
        new = SimpleNamespace(id=(await done(records.db.ids.insert_one({}))).inserted_id)
        await done(
            records.db.users.update_one(
                {"_id": new.id}, {"$set": {"_id": new.id, "name": "ann"}}, upsert=True
            )
        )
        with suppress(DuplicateKeyError):
            await records.insert("known")

    await done(handle("k"))
    assert records.runs == 1
    assert (records.found("amount", "lines"), records.found("amount", "totals")) == (
        [0, 1, 2],
        [0, 1, 2],
    )
    assert records.found("name", "users") == ["ann"]


async def test_a_subclass_with_its_parents_name_does_work_of_its_own(records: Records) -> None:
    class Account:
        currency = "EUR"

        @records.once("order")
        async def refund(self, order: int) -> None:
            await records.insert(self.currency)

    dollars = type("Account", (Account,), {"currency": "USD", "__module__": "dollars"})
    for account in (Account(), dollars()):
        await done(account.refund(7))
    assert records.found() == ["EUR", "USD"]


@only_tasks
async def test_a_write_under_way_when_its_function_fails_is_undone_too(records: Records) -> None:
    async def check() -> None:
        await asyncio.sleep(0.05)
        if records.runs == 2:
            raise ValueError

    @records.once()
    async def pay(key: str) -> None:
        await asyncio.gather(
            done(records.db.c.update_one({"_id": 1}, {"$inc": {"n": 5}}, upsert=True)), check()
        )

    @records.once()
    async def order(key: str) -> None:
        with suppress(ValueError):
            await pay(key)
        await pay(key)

    records.proxy.arm(command="update", mode="delay_reply", delay=0.2)
    await order("k")
    assert records.found("n") == [5]


@only_tasks
async def test_a_call_that_was_given_up_gets_its_arguments_back(records: Records) -> None:
    @records.once(same=())
    async def refund(key: str, orders: list[int]) -> None:
        while orders:
            await records.insert(orders.pop())
        await asyncio.sleep(0.3 if records.runs == 1 else 0)

    orders = [1, 2, 3]
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(refund("k", orders), 0.2)
    await refund("k", orders)
    assert records.found() == [1, 2, 3]


@only_tasks
async def test_a_task_of_a_function_that_had_nothing_to_do_writes_on_its_own(
    records: Records,
) -> None:
    tasks = list[Any]()

    async def later() -> None:
        await asyncio.sleep(0.1)
        await records.insert("later")

    @records.once()
    async def look(key: str) -> None:
        tasks.append(asyncio.create_task(later()))

    await look("k")
    await tasks[0]
    assert records.found() == ["later"]


@only_threads
async def test_others_can_read_an_argument_while_it_is_restored(records: Records) -> None:
    @records.once()
    async def fail(key: str, prices: dict[str, Decimal]) -> None:
        raise ValueError

    prices = {"tea": Decimal(5)}
    names = iter(prices)
    with pytest.raises(ValueError):  # noqa: PT011
        await done(fail("k", prices))
    assert list(names) == ["tea"]


async def test_arguments_that_are_equal_and_used_up_are_restored(records: Records) -> None:
    @dataclass
    class Order:
        number: int
        lines: list[int] = field(compare=False)

    @records.once(same=())
    async def ship(key: str, orders: list[Order]) -> None:
        for order in orders:
            while order.lines:
                await records.insert(order.lines.pop())
        if records.runs == 1:
            raise ValueError

    orders = [Order(7, [1, 2, 3])]
    with pytest.raises(ValueError):  # noqa: PT011
        await done(ship("k", orders))
    await done(ship("k", orders))
    assert records.found() == [1, 2, 3]


async def test_an_index_made_where_others_change_what_was_read_does_not_keep_it_going_for_ever(
    records: Records,
) -> None:
    records.connect(record_ms=50)

    def change() -> None:
        change, others = records.real.c.update_one, ({"_id": 1}, {"$inc": {"n": 1}}, True)
        other = threading.Thread(target=change, args=others)  # outside the record
        other.start()
        other.join()

    @records.once()
    async def handle(key: str) -> None:
        change()
        await done(records.db.c.find_one())
        change()
        await records.insert(key, "others")
        await done(records.db.others.create_index("n"))
        await records.insert("last", "others")

    with pytest.raises(OperationFailure):
        await done(handle("k"))
