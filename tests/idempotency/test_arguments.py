"""Mutable arguments are restored after a failed attempt and keep a successful one's changes."""

import asyncio
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any

import pytest

from tests.support.driving import done
from tests.support.service import async_only, sync_only


@pytest.mark.parametrize("by_name", [False, True])
@pytest.mark.usefixtures("replay_disabled")
async def test_handler_may_consume_its_argument(service, by_name):
    @service.once()
    async def handle(key: str, message: dict[str, list[int]]) -> None:
        while message["lines"]:
            await service.insert(message["lines"].pop())

    service.proxy.arm(command="insert", skip=2)
    message = {"lines": [1, 2, 3, 4]}
    await done(handle("k", message=message) if by_name else handle("k", message))
    assert service.stored() == [1, 2, 3, 4]


async def test_arguments_are_restored_after_an_error_so_the_caller_can_retry(service):
    @service.once()
    async def handle(key: str, order: dict[str, Any]) -> None:
        order["state"] = "new"
        await done(service.db.c.insert_one(order))
        raise ValueError

    order = {"sku": 7}
    with pytest.raises(ValueError):  # noqa: PT011
        await done(handle("k", order))
    assert order == {"sku": 7}


@async_only
async def test_arguments_are_restored_after_cancellation(service):
    @service.once(same=())
    async def refund(key: str, orders: list[int]) -> None:
        while orders:
            await service.insert(orders.pop())
        if service.runs == 1:
            timeout.reschedule(0)
            await asyncio.Event().wait()

    orders = [1, 2, 3]
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(None) as timeout:
            await refund("k", orders)
    await refund("k", orders)
    assert service.stored() == [1, 2, 3]


async def test_mutated_arguments_are_restored_even_if_they_compare_equal(service):
    @dataclass
    class Order:
        number: int
        lines: list[int] = field(compare=False)

    @service.once(same=())
    async def ship(key: str, orders: list[Order]) -> None:
        for order in orders:
            while order.lines:
                await service.insert(order.lines.pop())
        if service.runs == 1:
            raise ValueError

    orders = [Order(7, [1, 2, 3])]
    with pytest.raises(ValueError):  # noqa: PT011
        await done(ship("k", orders))
    await done(ship("k", orders))
    assert service.stored() == [1, 2, 3]


@sync_only
async def test_argument_can_be_iterated_while_it_is_restored(service):
    @service.once()
    async def fail(key: str, prices: dict[str, Decimal]) -> None:
        raise ValueError

    prices = {"tea": Decimal(5)}
    names = iter(prices)
    with pytest.raises(ValueError):  # noqa: PT011
        await done(fail("k", prices))
    assert list(names) == ["tea"]


@pytest.mark.usefixtures("replay_disabled")
async def test_caller_sees_only_the_mutations_of_the_final_attempt(service):
    @service.once()
    async def handle(key: str, order: dict[str, Any], numbers: list[int]) -> None:
        numbers.append(service.runs)
        await done(service.db.c.insert_one(order))
        await service.insert("last", "others")

    order: dict[str, Any] = {"sku": 7}
    numbers: list[int] = []
    service.proxy.arm(b"last")
    await done(handle("k", order, numbers))
    assert service.stored() == [order["_id"]]
    assert numbers == [service.runs] == [2]


@pytest.mark.usefixtures("replay_disabled")
async def test_callers_documents_receive_the_stored_ids(service):
    @service.once()
    async def store(key: str, items: list[dict[str, Any]]) -> None:
        for item in items:
            await done(service.db.c.insert_one(item))

    item: dict[str, Any] = {"sku": 7}
    service.proxy.arm(command="insert", skip=1)
    await done(store("k", [item, {"sku": 8}]))
    assert service.runs == 2
    assert item["_id"] in service.stored()
