"""A call that only reads settles its message, and leaves a key of the user's own unused."""

import pytest

from saferetry import App
from saferetry.errors import KeyReusedError
from saferetry.testing import MockClient, make_message
from tests.support.driving import done


def event(offset, value="changed", timestamp=1):
    return make_message(value, topic="orders", offset=offset, timestamp=timestamp)


def add_ship(service, **options):
    """Return a handler that ships an order once, as soon as it is paid."""

    @service.once("order", **options)
    async def ship(order, message, *, is_forced=False):
        if is_forced or await done(service.db.payments.find_one(order)):
            await service.insert(service.runs, order=order)
            return "shipped"
        return None

    return ship


@pytest.mark.parametrize("same", [None, ()])
@pytest.mark.parametrize("value", ["changed", "paid"])
@pytest.mark.parametrize("form", ["message", "list"])
async def test_a_later_message_ships_and_the_declined_one_stays_declined(
    service, same, value, form
):
    ship = add_ship(service, same=same)
    pack = (lambda message: [message]) if form == "list" else (lambda message: message)

    assert await done(ship(7, pack(event(0)))) is None
    await service.insert(7, "payments")
    assert await done(ship(7, pack(event(0)))) is None
    assert service.stored() == []

    for _ in range(2):
        assert await done(ship(7, pack(event(1, value)))) == "shipped"
        assert await done(ship(7, pack(event(0)))) is None
    assert (service.stored("order"), service.runs) == ([7], 2)


@pytest.mark.parametrize(
    "call",
    [
        pytest.param(lambda ship: ship(8, event(0)), id="another key"),
        pytest.param(lambda ship: ship(7, event(0, timestamp=2)), id="recreated topic"),
        pytest.param(lambda ship: ship(7, event(0), is_forced=True), id="other arguments"),
    ],
)
async def test_only_the_same_call_stays_declined(service, call):
    ship = add_ship(service, same=("is_forced",))
    await done(ship(7, event(0)))
    await service.insert(7, "payments")
    await service.insert(8, "payments")
    assert await done(call(ship)) == "shipped"


async def test_a_key_that_has_shipped_still_refuses_other_work(service):
    ship = add_ship(service)
    await service.insert(7, "payments")
    await done(ship(7, event(0)))
    with pytest.raises(KeyReusedError):
        await done(ship(7, event(1, "refunded")))


async def test_an_unmatched_write_is_not_repeated_for_a_producers_duplicate(service):
    @service.once("event_id")
    async def cancel(event_id, message):
        await done(service.db.c.delete_one({"_id": 7}))

    await done(cancel("a", event(0)))
    await service.insert(7)
    await done(cancel("a", event(1, timestamp=2)))
    assert service.stored() == [7]


async def test_a_nested_call_is_judged_by_its_own_statements(service):
    ship = add_ship(service)

    @service.once(None)
    async def on_events(messages):
        for message in messages:
            collection = "payments" if message.value() == b"paid" else "log"
            await service.insert(7 if collection == "payments" else message.offset(), collection)
            await done(ship(7, message))

    await done(on_events([event(0), event(1), event(2, "paid")]))
    assert service.stored("order") == [7]


@pytest.mark.parametrize("inner_key", [None, "order"])
async def test_the_record_of_a_nested_read_does_not_use_up_the_callers_key(service, inner_key):
    @service.once(inner_key)
    async def audit(order, message):
        await done(service.db.payments.find_one(order))

    @service.once("order")
    async def ship(order, message):
        await done(audit(order, message))
        if await done(service.db.payments.find_one(order)):
            await service.insert(order)

    await done(ship(7, event(0)))
    await service.insert(7, "payments")
    await done(ship(7, event(1, "paid")))
    assert service.stored() == [7]


async def test_concurrent_deliveries_are_declined_without_an_error(service):
    ship = add_ship(service)
    results = await service.call_concurrently(lambda order: ship(order, event(0)), *[7] * 4)
    assert results == [None] * 4
    assert service.records.count_documents({}) == 1


def test_the_mock_client_leaves_the_key_unused_too():
    app = App("shop", MockClient(), database="shop")
    db = app.client.shop

    @app.once(key="order")
    def ship(order, message):
        if db.payments.find_one(order):
            db.parcels.insert_one({"offset": message.offset()})

    ship(7, event(0))
    db.payments.insert_one({"_id": 7})
    ship(7, event(0))
    ship(7, event(1, "paid"))
    assert db.parcels.distinct("offset") == [1]
