"""The models of a poll are saved together, and yet each is compared and reset by itself."""

import copy
from dataclasses import dataclass, field
from decimal import Decimal

import pydantic
import pytest
from aiokafka import ConsumerRecord

from tests.support.service import sync_only

pytestmark = sync_only


class Order(pydantic.BaseModel):
    total: Decimal
    tags: list[str]
    note: str | None = None


@dataclass
class OrderData:
    total: Decimal
    tags: list[str]
    note: str | None = None


@dataclass(slots=True)
class SlottedOrder:
    total: Decimal
    tags: list[str]
    note: str | None = None


@dataclass(slots=True)
class Draft:
    total: Decimal
    note: str = field(init=False)


def move_a_tag_to_the_next_order(orders):
    orders[2].tags.insert(0, orders[1].tags.pop())


def change_the_last_total(orders):
    orders[-1].total += 1


def add_a_note(orders):
    orders[1].note = "checked"


def message_at(offset, order):
    return ConsumerRecord("orders", 0, offset, 1, 0, None, order, None, 0, 0, ())


def run_twice(service, orders, change):
    """Return the poll's orders as each attempt has found them, and the number of changed ones."""
    seen = []

    @service.once(None, retry_on=TimeoutError)
    async def store(messages):
        polled = [message.value for message in messages]
        seen.append(copy.deepcopy(polled))
        change(polled)
        await service.insert("poll")
        if len(seen) == 1:
            raise TimeoutError

    store([message_at(offset, order) for offset, order in enumerate(orders)])
    return seen, service.records.count_documents({"message_after": {"$exists": True}})


@pytest.mark.parametrize("kind", [Order, OrderData, SlottedOrder])
@pytest.mark.parametrize(
    ("change", "changed"),
    [(move_a_tag_to_the_next_order, 2), (change_the_last_total, 1), (add_a_note, 1)],
)
async def test_a_change_to_one_model_is_noticed_and_undone(service, kind, change, changed):
    orders = [kind(total=Decimal(f"{size}.99"), tags=["web"] * size) for size in range(4)]
    original = copy.deepcopy(orders)
    assert run_twice(service, orders, change) == ([original, original], changed)


async def test_a_model_with_an_unassigned_slot_is_reset_with_the_others(service):
    drafts = [Draft(Decimal(total)) for total in range(3)]
    drafts[0].note = drafts[2].note = "new"
    [_, rerun], changed = run_twice(service, drafts, add_a_note)
    assert [getattr(draft, "note", None) for draft in rerun] == ["new", None, "new"]
    assert changed == 1
