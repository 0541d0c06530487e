"""Setting timers, and firing them with `drain`, on the mock as on a server."""

import datetime as dt
import math
import time
from decimal import Decimal

import pytest
import tenacity
from pydantic import BaseModel

from saferetry import App
from saferetry.errors import ConfigurationError, ParkCall, PostponeCall, TransactionUsageError
from saferetry.testing import AsyncMockClient, MockClient, drain, feed_async
from tests.support.driving import done
from tests.tools.testing.timers import counts, timer
from tests.worker.outbox.running import committing


class Order(BaseModel):
    total: Decimal


def noting(shop, fired):
    """Return a timer that adds its argument to a list."""

    @timer(shop)
    async def note(name):
        fired.append(name)

    return note


async def test_an_order_looks_again_until_its_stock_has_come(shop):
    looks = []

    @timer(shop)
    async def look_again(order):
        looks.append(order)
        if await done(shop.db.stock.find_one_and_delete({})):
            shop.app.publish("filled", order)
        else:
            await done(look_again.after(60, order))

    await committing(shop)(look_again.after, dt.timedelta(minutes=1), "order-7")
    assert await done(drain(shop.app, advance=150)) == []
    assert (len(looks), await counts(shop)) == (2, {"scheduled": 1})
    await done(shop.db.stock.insert_one({}))
    assert await done(drain(shop.app, advance=29.999)) == []
    assert [each.value for each in await done(drain(shop.app, advance=0.001))] == [b"order-7"]
    assert (len(looks), await counts(shop)) == (3, {})


async def test_timers_fire_in_order_and_only_with_advance(shop):
    fired = []
    note = noting(shop, fired)

    @timer(shop)
    async def set_another():
        await done(note.after(15, "at 25"))

    commit = committing(shop)
    for delay, name in [(30, "at 30"), (20, "first at 20"), (20, "second at 20"), (-5, "at 0")]:
        await commit(note.after, delay, name)
    await commit(set_another.after, 10)
    await commit(note.after, 31, "at 31")
    await done(drain(shop.app))
    assert fired == []
    await done(drain(shop.app, advance=dt.timedelta(seconds=30)))
    assert fired == ["at 0", "first at 20", "second at 20", "at 25", "at 30"]


async def test_each_setting_fires_once_even_with_equal_arguments(shop):
    fired = []
    note = noting(shop, fired)

    @shop.once()
    async def place(key):
        await done(note.after(1, "same"))
        await done(note.after(1, "same"))

    for key in "aab":
        await done(place(key))
    await done(drain(shop.app, advance=1))
    await done(drain(shop.app, advance=1))
    assert fired == ["same"] * 4


async def test_a_timers_effects_commit_together(shop):
    errors, mails = [LookupError()], []
    mail = shop.app.after_commit(name="mail")(lambda: mails.append(1))
    later = noting(shop, [])

    @timer(shop)
    async def expire():
        await done(shop.db.expired.insert_one({}))
        shop.app.publish("expired", None)
        mail()
        await done(later.after(900, "later"))
        if errors:
            raise errors.pop()

    await committing(shop)(expire.after, 0)
    with pytest.raises(LookupError):
        await done(drain(shop.app, advance=0))
    assert (await done(shop.db.expired.count_documents({})), mails) == (0, [])
    assert await counts(shop) == {"calls": 1}
    assert len(await done(drain(shop.app))) == 1
    assert (await done(shop.db.expired.count_documents({})), mails) == (1, [1])
    assert await counts(shop) == {"scheduled": 1}


async def test_a_timer_is_set_only_by_a_handler_that_commits(shop):
    note = noting(shop, [])

    @shop.once()
    async def fail(key):
        await done(note.after(1, key))
        raise LookupError

    with pytest.raises(LookupError):
        await done(fail("a"))
    with pytest.raises(TransactionUsageError, match=r"note\.after needs a handler"):
        note.after(1, "outside")
    assert await counts(shop) == {}


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"max_batch_size": 10},
        {"buffer_writes": True},
        {"batch": True},
        {"batch": True, "buffer_writes": True},
        {"key": lambda value: value.value(), "same": ()},
        {"key": lambda value: value.value(), "same": (), "batch": True},
    ],
    ids=lambda options: "-".join(options) or "single",
)
async def test_a_topics_failed_message_sets_no_timer(shop, options):
    fired = []
    note = noting(shop, fired)

    @shop.app.topic("orders", dead_letters="dead", **options)
    @shop.api.function
    async def place(value):
        for message in value if isinstance(value, list) else [value]:
            await done(shop.db.orders.insert_one({"_id": message.value()}))
            await done(note.after(60, message.value()))
            int(message.value())

    await feed_async(shop.app, "orders", b"1", b"bad", b"2")
    assert await counts(shop) == {"scheduled": 2}
    await done(drain(shop.app, advance=60))
    assert fired == [b"1", b"2"]


async def test_a_topic_without_a_transaction_sets_timers_through_a_handler(shop):
    note = noting(shop, [])
    commit = committing(shop)

    @shop.app.topic("orders", transaction=False)
    @shop.api.function
    async def place(message):
        with pytest.raises(TransactionUsageError, match="needs a handler's transaction"):
            note.after(60, "directly")
        await commit(note.after, 60, "in a handler")

    await feed_async(shop.app, "orders", b"1")
    assert await counts(shop) == {"scheduled": 1}


def test_arguments_are_stored_as_those_of_a_call():
    app = App("shop", MockClient(), database="shop")
    received = []

    @app.timer
    def remind(order: Order, *, delay: int, self: str, idempotency_key: str = ""):
        received.append((order, delay, self, len(idempotency_key)))

    @app.once(key="key")
    def place(key):
        order = Order(total="1.50")
        remind.after(5, order, delay=3, self="me")
        order.total += 1

    place("a")
    drain(app, advance=5)
    assert received == [(Order(total="1.50"), 3, "me", 36)]


async def test_a_nested_handler_joins_the_timers_transaction(shop):
    @shop.once()
    async def release(key):
        await done(shop.db.released.insert_one({"_id": key}))

    @timer(shop)
    async def expire(order):
        await done(release(order))
        if order == "bad":
            raise ParkCall

    commit = committing(shop)
    for order in ("good", "good", "bad"):
        await commit(expire.after, 1, order)
    with pytest.raises(ParkCall):
        await done(drain(shop.app, advance=1))
    assert await done(shop.db.released.distinct("_id")) == ["good"]
    assert await counts(shop) == {"parked": 1}
    assert await done(shop.app.retry_parked()) == 1
    assert await counts(shop) == {"calls": 1}


@pytest.mark.parametrize(
    ("arguments", "error", "text"),
    [
        ((time.time(), "a"), ValueError, "note.after: the delay is at most ten years"),
        ((math.inf, "a"), ValueError, "at most ten years"),
        ((math.nan, "a"), ValueError, "not nan"),
        ((dt.timedelta.max, "a"), ValueError, "at most ten years"),
        ((dt.datetime(2030, 1, 1, tzinfo=dt.UTC), "a"), TypeError, "timedelta, not datetime"),
        (("order-7",), TypeError, "seconds or a timedelta, not str"),
        ((True, "a"), TypeError, "not bool"),
        ((60,), TypeError, "missing a required argument"),
    ],
    ids=["Unix time", "inf", "NaN", "timedelta", "date", "no delay", "bool", "no argument"],
)
async def test_a_wrong_delay_or_argument_is_refused(in_memory, arguments, error, text):
    with pytest.raises(error, match=text):
        await committing(in_memory)(noting(in_memory, []).after, *arguments)
    assert await counts(in_memory) == {}


async def test_a_direct_call_names_after(in_memory):
    with pytest.raises(ConfigurationError, match=r"note\.after\(seconds, \.\.\.\)"):
        noting(in_memory, [])("order-7")


def test_an_unsuitable_function_is_refused():
    app = App("shop", MockClient(), database="shop")

    seen = set()

    def expire(order): ...

    async def expire_async(order): ...

    def expire_unseen(order):
        if order in seen:
            return
        seen.add(order)
        app.client.shop.expired.insert_one({"order": order})

    for function, text in [
        (60, "@app.timer decorates functions, not int"),
        (expire_async, "AsyncMongoClient"),
        (app.once(key="order")(expire), "a timer is a handler already"),
        (expire_unseen, "skips a write if order is in seen"),
        (tenacity.retry(expire), "tenacity would retry inside the transaction"),
    ]:
        with pytest.raises(ConfigurationError, match=text):
            app.timer(function)
    app.timer(expire)
    with pytest.raises(ConfigurationError, match="'timer:expire' already"):
        app.timer(name="expire")(lambda: None)
    with pytest.raises(ConfigurationError, match="needs a MongoClient"):
        app.client = AsyncMockClient()


async def postponing(shop, answers):
    """Record the call `notify`, which raises these errors first, and then a mail and a message."""
    made = []

    @shop.app.after_commit
    def notify():
        made.append("notify")
        if answers:
            raise answers.pop(0)

    mail = shop.app.after_commit(name="mail")(lambda: made.append("mail"))

    @shop.once()
    async def place(key):
        notify()
        mail()
        shop.app.publish("placed", key)

    await done(place("a"))
    return made


@pytest.mark.parametrize(("retry_after", "seconds"), [(600, 600), (None, 1)])
async def test_drain_gets_past_a_postponed_call(shop, retry_after, seconds):
    made = await postponing(shop, [PostponeCall(retry_after)])
    with pytest.raises(PostponeCall):
        await done(drain(shop.app))
    assert made == ["notify", "mail"]
    assert [each.value for each in await done(drain(shop.app, advance=0))] == [b"a"]
    await done(drain(shop.app, advance=seconds - 0.5))
    assert (made, await counts(shop)) == (["notify", "mail"], {"calls": 1})
    await done(drain(shop.app, advance=0.5))
    assert (made, await counts(shop)) == (["notify", "mail", "notify"], {})


async def test_the_messages_are_available_after_an_advance_beyond_a_postponement(shop):
    made = await postponing(shop, [PostponeCall(10), PostponeCall(10)])
    with pytest.raises(PostponeCall):
        await done(drain(shop.app, advance=900))
    assert [each.value for each in await done(drain(shop.app, advance=0))] == [b"a"]
    assert made == ["notify", "mail"]


async def test_without_advance_each_drain_tries_a_postponed_call_once(shop):
    made = await postponing(shop, [PostponeCall(600), PostponeCall(600)])
    for _ in range(2):
        with pytest.raises(PostponeCall):
            await done(drain(shop.app))
    assert len(await done(drain(shop.app))) == 1
    assert made == ["notify", "mail", "notify", "notify"]
