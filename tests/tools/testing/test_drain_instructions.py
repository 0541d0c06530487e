"""`ParkCall` and `PostponeCall` in `drain` and in handlers, on the mock as on a server."""

import pytest
from pymongo.errors import PyMongoError

from saferetry.errors import ParkCall, PostponeCall, SafeRetryError
from saferetry.testing import drain, feed_async
from tests.support.driving import done
from tests.worker.outbox.partner import GONE, OK, busy, post, serving


async def record(shop, work):
    notify = shop.app.after_commit(retry_for=7_200)(shop.api.function(work))

    @shop.once()
    async def place(key):
        await done(notify())

    await done(place("order-7"))


async def waiting_and_parked(shop):
    backlog = await done(shop.app.backlog())
    return backlog["calls"], backlog["parked"]


@pytest.mark.parametrize(
    ("answer", "error", "is_parked"),
    [
        (GONE, ParkCall, True),
        (busy("3600"), PostponeCall, False),
        (busy(None), PostponeCall, False),
        (busy("7201"), PostponeCall, True),
        (busy("Fri, 01 Jan 2100 00:00:00 GMT"), PostponeCall, True),
    ],
)
async def test_drain_raises_both_and_parks_as_a_worker_would(shop, answer, error, is_parked):
    async def notify():
        post(partner.port, "customer-7")

    await record(shop, notify)
    with serving(lambda _name: answer) as partner:
        with pytest.raises(error):
            await done(drain(shop.app))
        assert await waiting_and_parked(shop) == (not is_parked, is_parked)

        partner.answer = lambda _name: OK
        await done(drain(shop.app))
        assert partner.requests.total() == (1 if is_parked else 2)
        assert await done(shop.app.retry_parked()) == is_parked
        await done(drain(shop.app))
        assert partner.requests.total() == 2
    assert await waiting_and_parked(shop) == (0, 0)


@pytest.mark.parametrize(
    ("other", "is_parked"), [(ParkCall(), True), (OSError(), False), (PostponeCall(60), False)]
)
async def test_drain_parks_a_call_only_if_its_whole_group_says_so(shop, other, is_parked):
    async def notify():
        raise ExceptionGroup("webhooks", [ParkCall(), other])

    await record(shop, notify)
    with pytest.raises(ExceptionGroup):
        await done(drain(shop.app))
    assert await waiting_and_parked(shop) == (not is_parked, is_parked)


@pytest.mark.parametrize("error", [ParkCall, PostponeCall])
async def test_in_a_call_they_are_ordinary_failures(shop, caplog, error):
    assert not issubclass(error, SafeRetryError | PyMongoError)

    async def reject(failure):
        return type(failure.exception).__name__

    @shop.once(on_failure=shop.api.function(reject))
    async def place(key):
        await done(shop.db.orders.insert_one({"_id": key}))
        raise error(f"ada@example.com has {key}")

    assert await done(place("order-7")) == error.__name__
    assert await done(shop.db.orders.count_documents({})) == 0
    assert error.__name__ in caplog.text
    assert "ada@" not in caplog.text


@pytest.mark.parametrize("error", [ParkCall, PostponeCall])
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"max_batch_size": 10},
        {"max_batch_size": 10, "buffer_writes": True},
        {"batch": True},
        {"transaction": False},
    ],
    ids=lambda options: "-".join(options) or "single",
)
async def test_in_a_topics_handler_they_make_a_dead_letter(shop, caplog, error, options):
    async def handle(delivery):
        for message in delivery if isinstance(delivery, list) else [delivery]:
            if message.value() == b"ada@example.com":
                raise error(message.value().decode())

    shop.app.topic("orders", dead_letters="orders.dead", **options)(shop.api.function(handle))
    (letter,) = await feed_async(shop.app, "orders", b"good", b"ada@example.com")
    assert letter.message.offset() == 1
    assert error.__name__ in caplog.text
    assert "ada@" not in caplog.text
