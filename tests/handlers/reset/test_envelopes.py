"""A user's object that counts as a Kafka message has its other fields reset for a rerun."""

import contextvars
import sys
import threading
from collections import OrderedDict
from dataclasses import dataclass, field
from types import SimpleNamespace

import pytest
from bson import SON

from saferetry.testing import make_message
from tests.support.driving import done


@dataclass(kw_only=True, slots=True)
class Bill:
    total: int = 100
    lines: list = field(default_factory=lambda: ["book"])
    customer: SimpleNamespace = field(default_factory=lambda: SimpleNamespace(points=0))
    lock: object = field(default_factory=threading.Lock)
    receipt: str = ""


@dataclass(slots=True)
class Delivery(Bill):
    raw_message: object


@dataclass
class Event(Bill):
    topic: str = "orders"
    partition: int = 0
    offset: int = 7
    key: str = "k"
    value: dict = field(default_factory=dict)
    timestamp: int = 1


@pytest.mark.parametrize(
    ("create", "same"),
    [
        pytest.param(lambda: Delivery(make_message({})), None, id="message"),
        pytest.param(lambda: Delivery([make_message({})]), (), id="batch"),
        pytest.param(lambda: Delivery(["Subject: order"]), (), id="lines of an email"),
        pytest.param(Event, None, id="six fields"),
    ],
)
async def test_a_change_is_applied_once_after_a_conflict(service, create, same):
    @service.once(same=same)
    async def add_postage(key, bill):
        bill.total += 5
        bill.lines.append("postage")
        bill.customer.points += 1
        await done(service.db.c.find_one())
        if service.runs == 1:
            contextvars.Context().run(service.plain_db.c.update_one, {}, {"$inc": {"total": 1}})
        await done(service.db.c.update_one({}, {"$set": {"total": bill.total}}))
        bill.receipt = "r-1"

    service.plain_db.c.insert_one({"total": 0})
    bill = create()
    for _ in range(2):
        await done(add_postage("k", bill))
    assert service.runs == 2
    assert service.stored("total") == [105]
    assert (bill.lines, bill.customer.points, bill.receipt) == (["book", "postage"], 1, "r-1")


async def test_a_callback_still_reaches_its_own_object(service):
    class Watchdog:
        beats = 0

        def beat(self):
            self.beats += 1

    @service.once(retry_on=TimeoutError)
    async def handle(key, delivery):
        delivery.beat()
        if service.runs == 1:
            raise TimeoutError

    watchdog = Watchdog()
    await done(handle("k", SimpleNamespace(raw_message=make_message({}), beat=watchdog.beat)))
    assert watchdog.beats == 2


async def test_a_service_is_neither_copied_nor_replaced(service):
    class OffsetTracker:
        seen = 0

        def __deepcopy__(self, memo):
            pytest.fail("the service was copied")

    @service.once(retry_on=TimeoutError)
    async def handle(key, delivery):
        delivery.tracker.seen += 1
        delivery.bill.total += 5
        if service.runs == 1:
            raise TimeoutError

    tracker = OffsetTracker()
    delivery = SimpleNamespace(raw_message=make_message({}), tracker=tracker, bill=Bill(lock=None))
    await done(handle("k", delivery))
    assert (delivery.tracker, tracker.seen, delivery.bill.total) == (tracker, 2, 105)


async def rerun_once(service, change, **fields):
    @service.once(retry_on=TimeoutError)
    async def handle(key, delivery):
        if service.runs == 1:
            change()
            raise TimeoutError

    await done(handle("k", SimpleNamespace(raw_message=make_message({}), **fields)))
    assert service.runs == 2


@pytest.mark.parametrize("holds", ["lock", "database"])
async def test_a_dataclass_that_is_a_service_keeps_the_changes_of_others(service, holds):
    @dataclass
    class Pool:
        free: list
        resource: object

    pool = Pool(["a", "b"], threading.Lock() if holds == "lock" else service.db)
    await rerun_once(service, pool.free.pop, pool=pool)
    assert pool.free == ["a"]


@pytest.mark.parametrize("kind", [OrderedDict, SON])
async def test_a_mapping_gets_its_items_back_in_their_order(service, kind):
    prices = kind(book=5, pen=1)
    if kind is OrderedDict:
        prices.move_to_end("book")
    before = list(prices.items())
    await rerun_once(service, lambda: prices.pop("pen"), prices=prices)
    assert list(prices.items()) == before


@pytest.mark.parametrize("kind", [dict, OrderedDict])
async def test_a_table_can_grow_while_it_is_saved(service, kind):
    table = kind()

    class Key:
        """Acts out another thread, which can run whenever an ObjectId is hashed."""

        def __hash__(self):
            table[len(table)] = None
            return 0

    @service.once()
    async def handle(key, delivery):
        await service.insert(key)

    table[Key()] = table["last"] = None
    await done(handle("k", SimpleNamespace(raw_message=make_message({}), customers=table)))
    assert service.stored() == ["k"]


async def test_a_rerun_keeps_another_faust_agents_acknowledgement(service, monkeypatch):
    class Message(Event):
        refcount = 2

    monkeypatch.setitem(sys.modules, "faust.types.tuples", SimpleNamespace(Message=Message))

    @service.once(None, retry_on=TimeoutError)
    async def handle(message):
        if service.runs == 1:
            message.refcount -= 1  # as the other agent does in the meantime
            raise TimeoutError

    message = Message()
    await done(handle(message))
    assert (service.runs, message.refcount) == (2, 1)
