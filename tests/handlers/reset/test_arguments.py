"""Mutable arguments are restored after a failed attempt and keep a successful one's changes."""

import asyncio
from collections import deque
from dataclasses import dataclass, field
from decimal import Decimal
from functools import cached_property
from typing import Any

import pytest
from aiokafka import AIOKafkaConsumer

from saferetry.errors import ConfigurationError, KeyReusedError, SafeRetryError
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


@dataclass
class Draft:
    lines: list[int]


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize(
    ("make", "modify"),
    [
        (lambda n: {"sku": n}, lambda order: order.update(state="new")),
        (lambda n: {"sku": n}, lambda order: order.update(_id="own")),
        (lambda n: [{"lines": [n]}], lambda orders: orders[0]["lines"].append(0)),
        (lambda n: Draft([n]), lambda draft: draft.lines.append(0)),
        (lambda n: {n}, lambda skus: skus.add(0)),
    ],
    ids=["dict", "_id", "nested", "dataclass", "set"],
)
async def test_call_may_be_repeated_with_the_object_that_its_handler_has_modified(
    service, make, modify, is_nested
):
    @service.once()
    async def place(key, order):
        modify(order)
        await service.insert(key)
        return "placed"

    @service.once()
    async def outer(key, order):
        return await done(place("k", order))

    order = make(1)
    for number, argument in enumerate((order, order, make(1))):
        call = outer(number, argument) if is_nested else place("k", argument)
        assert await done(call) == "placed"
    assert service.stored() == ["k"]
    other = make(2)
    modify(other)
    with pytest.raises(KeyReusedError):
        await done(place("k", other))


async def test_call_may_be_repeated_with_a_model_in_which_its_handler_has_put_an_array(service):
    class Array(list):
        __hash__ = None

        def __eq__(self, other):
            raise ValueError("the truth value of an array is ambiguous")

    @service.once()
    async def handle(key, basket):
        basket.items = Array([2])
        await service.insert(key)
        return "stored"

    basket = Basket([1])
    assert [await done(handle("k", basket)) for _ in range(2)] == ["stored", "stored"]
    assert service.runs == 1


async def test_handler_may_leave_what_cannot_be_compared_in_its_argument(service):
    @service.once()
    async def place(key, order):
        order["lock"] = object()
        await service.insert(key)

    await done(place("k", {}))
    await done(place("k", {}))
    assert service.stored() == ["k"]


@dataclass(frozen=True)
class Tariff:
    cents: int

    @cached_property
    def gross(self) -> int:
        return self.cents * 2


@async_only
async def test_concurrent_calls_may_fill_a_cached_property_of_a_shared_model(service):
    both_have_started = asyncio.Barrier(2)

    @service.once(retry_on=TimeoutError)
    async def bill(key, tariff):
        if service.runs <= 2:
            await both_have_started.wait()
            assert tariff.gross
            raise TimeoutError
        await service.insert(key, cents=tariff.gross)

    tariff = Tariff(5)
    await asyncio.gather(bill("a", tariff), bill("b", tariff))
    assert service.stored("cents") == [10, 10]


async def test_only_an_argument_that_reading_uses_up_is_refused(service, tmp_path):
    @service.once(same=())
    async def handle(key, other):
        await service.insert(key)

    consumer = AIOKafkaConsumer()
    await consumer.stop()
    await done(handle("consumer", consumer))
    with (tmp_path / "report").open("w") as report:
        await done(handle("output", report))
    with (tmp_path / "report").open() as report, pytest.raises(ConfigurationError, match="once"):
        await done(handle("input", report))
    assert service.stored() == ["consumer", "output"]


@dataclass
class Basket:
    items: Any


@pytest.mark.parametrize("is_in_model", [False, True])
async def test_deque_is_restored_for_a_rerun(service, is_in_model):
    @service.once(retry_on=TimeoutError)
    async def handle(key, given):
        queue = given.items if is_in_model else given
        await service.insert(queue.popleft())
        if service.runs == 1:
            raise TimeoutError

    queue = deque([1, 2])
    await done(handle("k", Basket(queue) if is_in_model else queue))
    assert (service.stored(), [*queue]) == ([1], [2])


async def test_key_that_a_failed_call_has_added_to_a_models_dict_is_removed(service):
    @service.once()
    async def handle(key, basket):
        basket.items["pen"] = 1
        raise LookupError

    basket = Basket({"book": 1})
    with pytest.raises(LookupError):
        await done(handle("k", basket))
    assert basket == Basket({"book": 1})


@async_only
async def test_shared_model_that_cannot_be_compared_any_more_counts_as_modified(service):
    class Array:
        __hash__ = None

        def __eq__(self, other):
            raise ValueError("the truth value of an array is ambiguous")

    @service.once()
    async def handle(key, basket):
        if key == "waits":
            has_begun.set()
            await may_end.wait()
        else:
            basket.items = Array()
            raise LookupError

    has_begun, may_end = asyncio.Event(), asyncio.Event()
    basket = Basket([1])
    other = asyncio.create_task(handle("waits", basket))
    await has_begun.wait()
    try:
        with pytest.raises(SafeRetryError, match="Reload it"):
            await handle("fails", basket)
    finally:
        may_end.set()
        await other


async def test_keyword_may_be_named_self(service):
    @service.once()
    async def store(key, **fields):
        await service.insert(key, link=fields["self"])

    class Links:
        @service.once()
        async def add(this, key, **fields):  # noqa: N805
            await service.insert(key, link=fields["self"])

    await done(store("function", self=1))
    await done(Links().add("method", self=2))
    assert service.stored("link") == [1, 2]
