"""The caller's mongoengine and Beanie documents agree with what was committed."""

import asyncio
import contextvars
import copy
from dataclasses import dataclass
from typing import Any

import beanie
import mongoengine
import pydantic
import pytest
from pymongo.errors import AutoReconnect

from saferetry._engine.transaction.commit import TransactionCommitter
from saferetry.errors import SafeRetryError
from saferetry.testing import feed_async
from tests.support.driving import api, done
from tests.support.service import async_only, service, sync_only

__all__ = ["api", "service"]


class EngineLine(mongoengine.EmbeddedDocument):
    quantity = mongoengine.IntField(default=0)


class EngineOrder(mongoengine.Document):
    total = mongoengine.IntField(default=0)
    lines = mongoengine.EmbeddedDocumentListField(EngineLine, default=lambda: [EngineLine()])
    notes = mongoengine.ListField()
    meta = {"collection": "c"}  # noqa: RUF012 - mongoengine's convention


class BeanieLine(pydantic.BaseModel):
    quantity: int = 0


class BeanieOrder(beanie.Document):
    total: int = 0
    lines: list[BeanieLine] = pydantic.Field(default_factory=lambda: [BeanieLine()])
    notes: list[str] = pydantic.Field(default_factory=list)

    class Settings:
        name = "c"
        use_state_management = True
        use_revision = True


@dataclass(slots=True)
class Cart:
    orders: list[Any]


@pytest.fixture
async def order(service):
    """An unsaved document: Beanie's for the async API, mongoengine's for the sync one."""
    service.plain_db.create_collection("c")
    if service.api.is_async:
        await beanie.init_beanie(database=service.db, document_models=[BeanieOrder])
        yield BeanieOrder()
    else:
        mongoengine.connect(
            service.db.name,
            mongo_client_class=lambda **_: service.client,
            uuidRepresentation="standard",
        )
        EngineOrder.ensure_indexes()
        yield EngineOrder()
        mongoengine.disconnect()


async def save(order):
    await done(
        order.save_changes() if isinstance(order, BeanieOrder) and order.id else order.save()
    )


async def pay(order):
    order.lines[0].quantity += 1
    order.notes.append("paid")
    await save(order)


async def assert_paid_once(service, order):
    assert service.stored() == [order.id]
    assert service.stored("total") == [order.total]
    assert service.stored("notes") == [order.notes] == [["paid"]]
    assert service.stored("lines") == [[{"quantity": 1}]]
    order.lines[0].quantity += 1  # changes are still tracked
    await save(order)
    assert service.stored("lines") == [[{"quantity": 2}]]


@pytest.mark.parametrize("is_stored", [False, True], ids=["new", "stored"])
@pytest.mark.parametrize("place", ["argument", "in an argument", "on self"])
async def test_document_is_rolled_back_after_a_failure_and_a_conflict(
    service, order, place, is_stored
):
    class Checkout:
        def __init__(self):
            self.cart = Cart([order] if place == "on self" else [])

        @service.once(same=())
        async def submit(self, key, order, cart):
            await pay(order or (cart or self.cart).orders[0])
            if service.runs == 1:
                raise ValueError("declined")
            await done(service.db.stock.find_one())
            if service.runs == 2:
                contextvars.Context().run(service.plain_db.stock.update_one, {}, {"$inc": {"n": 1}})
            await done(service.db.stock.update_one({}, {"$inc": {"n": 1}}))

    service.plain_db.stock.insert_one({"n": 0})
    if is_stored:
        await save(order)
    order.total = 5
    argument = order if place == "argument" else None
    cart = Cart([order]) if place == "in an argument" else None
    with pytest.raises(ValueError, match="declined"):
        await done(Checkout().submit("k", argument, cart))
    await done(Checkout().submit("k", argument, cart))
    assert service.runs >= 3
    assert order.total == 5
    await assert_paid_once(service, order)


async def test_on_failure_of_a_nested_call_gets_the_callers_document(service, order):
    async def settle(failure):
        await pay(failure.arguments["order"])

    @service.once(same=(), on_failure=service.api.function(settle))
    async def inner(key, order):
        await pay(order)
        raise ValueError

    @service.once(same=())
    async def outer(key, order):
        await done(inner(key, order))

    await done(outer("k", order))
    await assert_paid_once(service, order)


async def test_document_is_kept_if_only_the_record_shows_the_commit(service, order, monkeypatch):
    commit = TransactionCommitter.commit

    def commit_without_reply(committer):
        yield from commit(committer)
        raise AutoReconnect

    @service.once(same=())
    async def submit(key, order):
        await pay(order)

    monkeypatch.setattr(TransactionCommitter, "commit", commit_without_reply)
    await done(submit("k", order))
    await assert_paid_once(service, order)


async def test_document_is_rolled_back_if_a_concurrent_call_wins(service, order):
    winner = type(order)()

    @service.once(same=())
    async def submit(key, order):
        await pay(order)
        if service.runs == 1:
            call = contextvars.Context().run(submit, key, winner)
            if service.api.is_async:
                await asyncio.create_task(call, context=contextvars.Context())

    await done(submit("k", order))
    assert order.id is None
    await assert_paid_once(service, winner)


@async_only
async def test_rollback_is_refused_while_another_call_uses_the_document(service, order):
    has_started = asyncio.Event()
    is_modified = asyncio.Event()

    @service.once(same=(), retry_on=TimeoutError)
    async def check(key, order):
        has_started.set()
        await is_modified.wait()
        if service.runs == 2:
            raise TimeoutError

    @service.once(same=())
    async def submit(key, order):
        order.total = 5
        is_modified.set()
        await asyncio.wait([checking])
        await pay(order)

    checking = asyncio.create_task(check("k", order))
    await has_started.wait()
    await submit("k", order)
    with pytest.raises(SafeRetryError, match="concurrent call"):
        await checking
    assert service.stored("total") == [5]


async def conflict_once(service):
    await done(service.db.stock.find_one())
    if service.runs == 1:
        contextvars.Context().run(service.plain_db.stock.update_one, {}, {"$inc": {"n": 1}})
    await done(service.db.stock.update_one({}, {"$inc": {"n": 1}}))


async def load(order):
    kind = type(order)
    return await kind.get(order.id) if kind is BeanieOrder else kind.objects.get(id=order.id)


@pytest.fixture
async def stored_order(service, order):
    service.plain_db.stock.insert_one({"n": 0})
    await save(order)
    return order


@pytest.mark.parametrize("is_nested", [False, True], ids=["saved there", "passed on"])
async def test_a_conflict_is_loud_if_a_document_from_elsewhere_was_saved(
    service, stored_order, is_nested
):
    async def set_total(key, order):
        if order.total != 5:
            order.total = 5
            await save(order)

    nested = service.app.once(key="key", same=())(service.api.function(set_total))

    class Checkout:
        order = stored_order

        @service.once()
        async def submit(self, key):
            await done((nested if is_nested else set_total)(key, self.order))
            await conflict_once(service)

    with pytest.raises(SafeRetryError, match="Order from before the call"):
        await done(Checkout().submit("k"))
    with pytest.raises(SafeRetryError, match="Load it again"):
        await save(stored_order)
    Checkout.order = await load(stored_order)
    await done(Checkout().submit("k"))
    await save(Checkout.order)  # its save was committed
    assert service.stored("total") == [5]


@pytest.mark.parametrize("is_nested", [False, True], ids=["cached", "nested call"])
async def test_retry_on_is_loud_if_a_document_has_survived_the_rollback(
    service, stored_order, is_nested
):
    cache = []

    @service.once(retry_on=TimeoutError)
    async def submit(key):
        is_first = not cache
        cache.append(await load(stored_order))
        cache[0].total = 5
        await save(cache[0])
        if is_first:
            raise TimeoutError

    @service.once()
    async def enclose(key):
        await done(submit(key))

    with pytest.raises(SafeRetryError, match="Load it again"):
        await done((enclose if is_nested else submit)("k"))


@pytest.mark.parametrize("source", ["loaded", "copied", "new"])
async def test_a_document_of_the_attempt_is_stored_after_a_conflict(service, stored_order, source):
    @service.once()
    async def submit(key):
        order = await load(stored_order)
        if source != "loaded":
            order = copy.deepcopy(order) if source == "copied" else type(order)()
        order.total += 5
        await save(order)
        await conflict_once(service)

    await done(submit("k"))
    assert service.runs == 2
    assert sum(service.stored("total")) == 5


@sync_only
async def test_a_document_that_the_handler_reloads_is_stored_after_a_conflict(
    service, stored_order
):
    @service.once()
    async def submit(key):
        stored_order.reload()
        await pay(stored_order)
        await conflict_once(service)

    submit("k")
    assert service.runs == 2
    await assert_paid_once(service, stored_order)


@sync_only
async def test_reload_in_a_failed_call_does_not_hide_its_undone_save(service, stored_order):
    @service.once()
    async def submit(key):
        await pay(stored_order)
        stored_order.reload()
        raise ValueError("declined")

    with pytest.raises(ValueError, match="declined"):
        submit("k")
    with pytest.raises(SafeRetryError, match="undone its previous save"):
        stored_order.save()


async def add_five(order, way):
    total = order.total + 5
    is_beanie = isinstance(order, BeanieOrder)
    if way == "modify":
        await done(order.set({"total": total}) if is_beanie else order.modify(total=total))
    elif is_beanie:
        await BeanieOrder.find_all().set({"total": total})
        await order.sync()
    else:
        EngineOrder.objects.update(total=total)
        order.reload()


@pytest.mark.parametrize("way", ["modify", "reload"])
@pytest.mark.parametrize("is_nested", [False, True], ids=["conflict", "nested call"])
async def test_a_refresh_of_a_document_from_elsewhere_is_undone(
    service, stored_order, way, is_nested
):
    @service.once(retry_on=TimeoutError)
    async def submit(key):
        await add_five(stored_order, way)
        if not is_nested:
            await conflict_once(service)
        elif service.runs == 2:
            raise TimeoutError

    @service.once()
    async def enclose(key):
        await done(submit(key))

    await done((enclose if is_nested else submit)("k"))
    assert service.runs == 2 + is_nested
    assert service.stored("total") == [stored_order.total] == [5]


async def test_a_refresh_of_a_changed_document_is_loud(service, stored_order):
    @service.once()
    async def submit(key):
        stored_order.total += 1
        await add_five(stored_order, "modify")
        await conflict_once(service)

    with pytest.raises(SafeRetryError, match="Order from before the call"):
        await done(submit("k"))
    assert service.stored("total") == [0]


@sync_only
async def test_a_bulk_insert_of_a_document_from_elsewhere_is_loud(service, order):
    service.plain_db.stock.insert_one({"n": 0})

    @service.once()
    async def submit(key):
        EngineOrder.objects.insert([order])
        await conflict_once(service)

    with pytest.raises(SafeRetryError, match="Order from before the call"):
        submit("k")


@async_only
async def test_a_document_that_a_message_decodes_to_is_stored_after_a_conflict(
    service, stored_order
):
    @service.app.topic("orders", dead_letters="failed", value=BeanieOrder)
    async def handle(message):
        service.runs += 1
        await message.value().insert()
        await conflict_once(service)

    assert not await feed_async(service.app, "orders", {"total": 5})
    assert service.runs == 2
    assert service.stored("total") == [0, 5]
