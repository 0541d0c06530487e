"""Moving and cancelling timers by their keys, on the mock as on a server."""

import contextlib
import datetime as dt
import uuid
from contextvars import ContextVar
from dataclasses import dataclass

import pytest
from bson import Binary

from saferetry import App
from saferetry.errors import ConfigurationError, ParkCall, TransactionUsageError
from saferetry.testing import MockClient, drain, feed_async
from tests.support.driving import done
from tests.tools.testing.timers import counts, timer
from tests.worker.outbox.running import committing

ID = uuid.UUID(int=7)


@dataclass
class Order:
    id: int


def reminding(shop, fired, **options):
    """Return a timer with a key for each order, which adds its arguments to a list."""

    @timer(shop, **{"key": "order", **options})
    async def remind(order, text=""):
        fired.append(f"{order} {text}".strip())

    return remind


async def test_a_key_has_only_its_latest_timer(shop):
    fired = []
    remind, commit = reminding(shop, fired), committing(shop)
    await commit(remind.after, 10, "a", "first")
    await commit(remind.after, 20, "b")
    await commit(remind.at, dt.datetime.now(dt.UTC) + dt.timedelta(hours=2), "a", "second")
    await commit(remind.after, 30, order="a", text="third")
    assert await counts(shop) == {"scheduled": 2}
    await done(drain(shop.app, advance=dt.timedelta(days=1)))
    assert fired == ["b", "a third"]


async def test_a_cancellation_removes_only_its_own_timer_and_leaves_nothing(shop):
    fired = []
    remind, commit = reminding(shop, fired), committing(shop)
    other_function = reminding(shop, fired, name="other")
    await commit(remind.after, 10, "a")
    await commit(remind.after, 20, "b")
    await commit(other_function.after, 30, "a", "other")
    for key in ("a", "a", "never set"):
        await commit(remind.cancel, key)
    await done(drain(shop.app, advance=30))
    assert fired == ["b", "a other"]
    assert await done(shop.db.saferetry_outbox.count_documents({})) == 0


async def test_within_a_handler_the_last_word_counts(shop):
    fired = []
    remind = reminding(shop, fired)

    @shop.once()
    async def change(key):
        await done(remind.after(10, "cancelled"))
        await done(remind.cancel("cancelled"))
        await done(remind.cancel("set"))
        await done(remind.after(10, "set", "first"))
        await done(remind.after(10, "set", "second"))

    await done(change("a"))
    await done(drain(shop.app, advance=10))
    assert fired == ["set second"]


async def test_a_failed_handler_neither_moves_nor_cancels_even_if_it_is_nested(shop):
    fired = []
    remind = reminding(shop, fired)

    @shop.once()
    async def fail(key):
        await done(remind.cancel("a"))
        await done(remind.after(1, "b", "moved"))
        await done(remind.at(dt.datetime.now(dt.UTC), "c", "moved"))
        raise LookupError

    @shop.once()
    async def cancel(key):
        await done(remind.cancel(key))

    @shop.once()
    async def place(key):
        for order in "abcd":
            await done(remind.after(10, order))
        with contextlib.suppress(LookupError):
            await done(fail("nested"))
        await done(cancel("d"))

    await done(place("a"))
    with pytest.raises(LookupError):
        await done(fail("alone"))
    await done(drain(shop.app, advance=10))
    assert fired == ["a", "b", "c"]


async def test_a_repeated_cancellation_spares_a_later_timer(shop):
    remind = reminding(shop, [])

    @shop.once()
    async def pause(key):
        await done(remind.cancel("a"))

    await done(pause("event-1"))
    await committing(shop)(remind.after, 60, "a")
    await done(pause("event-1"))
    assert await counts(shop) == {"scheduled": 1}


async def test_a_timer_sets_or_cancels_its_own_key(shop):
    fired = []

    @timer(shop, key="order")
    async def remind(order, number):
        fired.append(number)
        await done(remind.after(10, order, number + 1))
        if number == 3:
            await done(remind.cancel(order))

    await committing(shop)(remind.after, 10, "a", 1)
    await done(drain(shop.app, advance=100))
    assert (fired, await counts(shop)) == ([1, 2, 3], {})


async def test_a_timer_cancels_another_that_is_due_at_the_same_time(shop):
    fired = []
    remind, commit = reminding(shop, fired), committing(shop)

    @timer(shop)
    async def close(order):
        await done(remind.cancel(order))

    await commit(close.after, 10, "a")
    await commit(remind.after, 10, "a")
    await done(drain(shop.app, advance=10))
    assert fired == []


async def test_a_parked_timer_is_replaced_or_cancelled(shop):
    @timer(shop, key="order")
    async def expire(order):
        raise ParkCall

    commit = committing(shop)
    for order in "ab":
        await commit(expire.after, 0, order)
        with pytest.raises(ParkCall):
            await done(drain(shop.app, advance=0))
    await commit(expire.cancel, "a")
    await commit(expire.after, 60, "b")
    assert await counts(shop) == {"scheduled": 1}


@pytest.mark.parametrize(
    "options",
    [
        {"max_batch_size": 10},
        {"max_batch_size": 1},
        {"buffer_writes": True},
        {"batch": True},
        {"batch": True, "buffer_writes": True},
        {"key": lambda value: value.value(), "same": ()},
        {"key": lambda value: value.value(), "same": (), "batch": True},
    ],
    ids="-".join,
)
async def test_a_topics_messages_move_and_cancel_in_order_unless_they_fail(shop, options):
    fired = []
    remind = reminding(shop, fired)

    @shop.app.topic("orders", dead_letters="dead", **options)
    @shop.api.function
    async def change(value):
        for message in value if isinstance(value, list) else [value]:
            action, order, number = message.value().decode().split()
            await done(shop.db.changes.insert_one({}))
            await done(remind.after(60, order, number) if action == "set" else remind.cancel(order))
            int(number)

    await feed_async(shop.app, "orders", b"set a 1", b"set b 2", b"set c 3", b"cancel d 4")
    later = [b"set a 5", b"set a bad", b"cancel b bad", b"cancel c 6", b"set d 7", b"cancel d 8"]
    await feed_async(shop.app, "orders", *later)
    await done(drain(shop.app, advance=60))
    assert fired == ["b 2", "a 5"]


async def test_a_topic_without_a_transaction_cancels_through_a_handler(shop):
    remind, commit = reminding(shop, []), committing(shop)

    @shop.app.topic("orders", transaction=False)
    @shop.api.function
    async def pay(message):
        with pytest.raises(TransactionUsageError, match=r"remind\.cancel needs a handler's"):
            remind.cancel("a")
        await commit(remind.cancel, "a")

    await commit(remind.after, 60, "a")
    await feed_async(shop.app, "orders", b"1")
    assert await counts(shop) == {}


@pytest.mark.parametrize(
    ("key", "value"),
    [
        (("tenant", "order.id"), (ID, 7)),
        ("order.id", 7),
        ("tenant", ID),
        ("kind", "$default"),
        (lambda order, kind: f"{kind}/{order.id}", "$default/7"),
        (lambda first: (first.id, dt.date(2030, 1, 1)), (7, dt.date(2030, 1, 1))),
        (lambda order: "\N{PARTY POPPER}" * 1000, "\N{PARTY POPPER}" * 1000),
    ],
    ids=["tuple", "path", "UUID", "default", "function", "first argument", "longest"],
)
async def test_each_kind_of_key_is_cancelled_by_its_value(shop, key, value):
    @timer(shop, key=key)
    async def remind(order: Order, tenant: uuid.UUID, kind="$default", *, idempotency_key=""): ...

    commit = committing(shop)
    await commit(remind.after, 60, Order(7), tenant=ID)
    assert await counts(shop) == {"scheduled": 1}
    await commit(remind.cancel, value)
    assert await counts(shop) == {}


@pytest.mark.parametrize(
    ("key", "value", "error", "text"),
    [
        (("order", "text"), "secret", TypeError, r"whole key, .* \('order', 'text'\)"),
        (("order", "text"), ("secret",), TypeError, "takes the whole key"),
        ("order", "secret" * 167, ValueError, "1,002 characters, and the limit is 1,000"),
        ("order", None, TypeError, "not NoneType"),
        ("order", "", TypeError, "not empty"),
        (None, "secret", ConfigurationError, r"remind\.cancel needs @app\.timer\(key="),
    ],
    ids=["part", "short tuple", "long", "None", "empty", "no key"],
)
async def test_a_wrong_key_is_refused_without_being_shown(shop, key, value, error, text):
    remind, commit = reminding(shop, [], key=key), committing(shop)
    with pytest.raises(error, match=text) as raised:
        await commit(remind.cancel, value)
    assert "secret" not in str(raised.value)
    if key == "order":
        with pytest.raises(error, match=text):
            await commit(remind.after, 60, value)
    assert await counts(shop) == {}


@pytest.mark.parametrize("key", ["missing", "idempotency_key", 7])
def test_a_key_that_does_not_fit_the_function_is_refused(key):
    def remind(order, *, idempotency_key=""): ...

    with pytest.raises(ConfigurationError, match="timer:remind"):
        App("shop", MockClient(), database="shop").timer(key=key)(remind)


@pytest.mark.parametrize(
    ("former", "present", "is_parked"),
    [
        (None, "order", True),
        (None, lambda order: order, True),
        ("order", "text", True),
        ("order", ("order",), True),
        ("order", "order.id", True),
        ("order", lambda order: f"order/{order}", True),
        (lambda order: order, lambda order: f"order/{order}", True),
        (lambda order: order, lambda order: order.lower(), False),
        ("order", lambda order: order, False),
        (lambda order: order, "order", False),
        ("order", None, False),
    ],
    ids=[
        "added",
        "function",
        "other",
        "tuple",
        "unusable",
        "differs",
        "other-function",
        "equal-function",
        "same",
        "same-path",
        "removed",
    ],
)
async def test_a_timer_that_no_cancellation_could_find_is_parked(shop, former, present, is_parked):
    fired = []
    await committing(shop)(reminding(shop, [], key=former).after, 60, "a", "b")
    shop.app = App(shop.app.name, shop.client, database=shop.db.name)

    @timer(shop, key=present)
    async def remind(order, text="", *, idempotency_key=""):
        fired.append(order)

    if is_parked:
        with pytest.raises(ParkCall, match="before its key= was added or changed"):
            await done(drain(shop.app, advance=60))
    await done(drain(shop.app, advance=60))
    assert (fired, await counts(shop)) == (([], {"parked": 1}) if is_parked else (["a"], {}))


async def test_an_unchanged_key_function_is_not_applied_to_a_stored_timer(shop):
    fired, tenant = [], ContextVar("tenant")
    remind = reminding(shop, fired, key=lambda order: (tenant.get(), order))
    with tenant.set("only in the handler"):
        await committing(shop)(remind.after, 0, "a")

    def key_of(order):
        """The same function in the next release."""
        return (
            tenant.get(),
            order,
        )

    shop.app = App(shop.app.name, shop.client, database=shop.db.name)
    reminding(shop, fired, key=key_of)
    await done(drain(shop.app, advance=0))
    assert fired == ["a"]


@pytest.mark.parametrize("key", ["order", ("order", "text")], ids=["path", "tuple"])
async def test_a_uuid_is_the_same_key_as_the_binary_that_pymongo_reads(shop, key):
    fired, stored = [], Binary.from_uuid(ID)

    @timer(shop, key=key)
    async def remind(order, text="a"):
        fired.append(order)
        await done(remind.after(10, order))

    commit = committing(shop)
    await commit(remind.after, 10, stored)
    await done(drain(shop.app, advance=10))
    await commit(remind.cancel, stored if key == "order" else (stored, "a"))
    await done(drain(shop.app, advance=10))
    assert fired == [ID]
