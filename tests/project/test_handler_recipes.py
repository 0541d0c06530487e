"""The manual's rules for handlers, its steps for an existing application, and its retry helper.

Each example runs as it is printed. A wrong one must do the harm that its page describes.
"""

import functools
import io
import re
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from datetime import UTC, datetime
from types import ModuleType, SimpleNamespace
from unittest.mock import Mock

import mongoengine
import pytest
import tenacity
from pymongo.errors import AutoReconnect, ConnectionFailure, InvalidOperation, OperationFailure

from saferetry import App, MongoClient, Settings
from saferetry.errors import RetryRefusedError, TransactionUsageError
from saferetry.testing import drain, lose_reply
from tests.support import fail_command
from tests.support.manual import BLOCK, ROOT

RULES = (ROOT / "docs/handler-rules.md").read_text(encoding="utf-8")


class DeclinedError(Exception):
    pass


class RerunError(Exception):
    pass


def blocks_in(text):
    return {title: source for _, title, source in BLOCK.findall(text)}


def blocks_of(page):
    return blocks_in((ROOT / "docs" / page).read_text(encoding="utf-8"))


@pytest.fixture
def stored(admin, database_name):
    return admin[database_name]


@pytest.fixture
def load(mongod, database_name, monkeypatch):
    """Return a function that imports an example as a module, on the test's database."""

    def load_module(name, source, /, **names):
        module = ModuleType(name)
        vars(module).update(names)
        monkeypatch.setitem(sys.modules, name, module)
        address = f"127.0.0.1:{mongod.port}/{database_name}?appName={database_name}&"
        source = source.replace("localhost:27017/shop?", address)
        exec(source.replace("client.shop.", f"client.{database_name}."), vars(module))
        return module

    return load_module


# Rules for handler code


@pytest.fixture
def shop(load):
    module = load("shop", blocks_in(RULES)["Setup"])
    with module.client:
        yield module


def define(shop, heading, title, **names):
    """Run the wrong or the right example of the rule whose heading begins with these words."""
    (section,) = (each for each in RULES.split("\n## ") if each.startswith(heading))
    vars(shop).update(names)
    exec(blocks_in(section)[title], vars(shop))


def around_first_attempts(app, around):
    """Let `around` run the first attempt of each call of the handlers that are defined next."""
    once = app.once
    keys = set()

    def decorate(options, function):
        @functools.wraps(function)
        def handler(key, *args):
            attempt = functools.partial(function, key, *args)
            if key in keys:
                return attempt()
            keys.add(key)
            return around(attempt)

        return once(**options, retry_on=RerunError)(handler)

    app.once = lambda **options: functools.partial(decorate, options)


def roll_back(attempt):
    attempt()
    raise RerunError


def overlap_two_calls(shop):
    """Let two calls take their snapshots before either runs its handler's code."""
    both_have_begun = threading.Barrier(2, timeout=60)

    def begin_together(attempt):
        shop.db.tickets.find_one()
        both_have_begun.wait()
        return attempt()

    around_first_attempts(shop.app, begin_together)


def wrong_and_right(wrong, right):
    return pytest.mark.parametrize(("title", "expected"), [("Wrong", wrong), ("Right", right)])


@pytest.mark.parametrize(
    ("heading", "error"),
    [("Use the app's client", TransactionUsageError), ("Create indexes", OperationFailure)],
)
def test_an_operation_that_cannot_join_fails_the_call(shop, stored, heading, error):
    define(shop, heading, "Wrong")
    with pytest.raises(error, match="transaction"):
        shop.place("order-7")
    assert stored.orders.count_documents({}) == 0


@pytest.mark.parametrize("heading", ["Use the app's client", "Create indexes"])
def test_the_call_succeeds_without_that_operation(shop, stored, heading):
    define(shop, heading, "Right")
    shop.place("order-7")
    assert stored.orders.count_documents({}) == 1


@wrong_and_right(0, 1)
def test_a_declined_payment_is_stored_only_if_the_handler_returns(shop, stored, title, expected):
    define(shop, "Do not raise", title, Declined=DeclinedError)
    with pytest.raises(DeclinedError):
        shop.pay("payment-7", 20_000)
    assert stored.payments.count_documents({"state": "declined"}) == expected


@wrong_and_right(2, 1)
def test_a_rerun_repeats_only_a_direct_email(shop, title, expected):
    emails = []
    around_first_attempts(shop.app, roll_back)
    define(shop, "Send email", title, send_email=emails.append)
    shop.place("order-7")
    drain(shop.app)
    assert len(emails) == expected


@wrong_and_right("open", "ready")
def test_overlapping_calls_finish_an_order_only_with_a_shared_write(shop, stored, title, expected):
    stored.orders.insert_one({"_id": 7, "state": "open"})
    stored.parcels.insert_many({"_id": parcel, "order": 7, "packed": False} for parcel in "abc")
    define(shop, "Write a shared document", title)
    shop.pack("a", 7)  # creates saferetry's collection, which could restart an overlapping call
    assert stored.orders.find_one()["state"] == "open"

    shop.app = App("shop", shop.client)
    overlap_two_calls(shop)
    define(shop, "Write a shared document", title)
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(shop.pack, ["b", "c"], [7, 7]))
    assert stored.parcels.count_documents({"packed": True}) == 3
    assert stored.orders.find_one()["state"] == expected


@wrong_and_right(8, 9)
def test_only_an_inner_loop_commits_its_failed_try(shop, stored, title, expected):
    stored.stock.insert_one({"_id": "box", "left": 10})
    define(shop, "Let saferetry", title, get_quote=Mock(side_effect=[ConnectionError, 5]))
    assert shop.ship("order-7") == 5
    assert stored.stock.find_one()["left"] == expected


@wrong_and_right(0, 1)
def test_a_rerun_omits_the_customer_only_with_a_cache(shop, stored, title, expected):
    around_first_attempts(shop.app, roll_back)
    define(shop, "Keep state", title)
    shop.register("request-7", "ada")
    assert stored.customers.count_documents({}) == expected


def test_a_rerun_does_not_reach_the_counter(shop):
    counted = []
    around_first_attempts(shop.app, roll_back)
    define(shop, "Keep state", "Counter", units_total=SimpleNamespace(inc=counted.append))
    shop.meter("event-7", 3)
    assert counted == [3]


@wrong_and_right(0, 2)
def test_a_rerun_has_only_input_that_was_read_before(shop, stored, monkeypatch, title, expected):
    monkeypatch.setattr(sys, "stdin", io.StringIO("item,cents\npen,100\nbook,900\n"))
    around_first_attempts(shop.app, roll_back)
    define(shop, "Read files", title)
    assert stored.prices.count_documents({}) == expected


@wrong_and_right(2, 1)
def test_a_threads_write_is_rolled_back_only_with_the_context(shop, stored, title, expected):
    around_first_attempts(shop.app, roll_back)
    with ThreadPoolExecutor() as pool:
        define(shop, "Pass the context", title, pool=pool)
        shop.ship("order-7")
    assert stored.parcels.count_documents({}) == expected


@wrong_and_right(101, 100)
def test_only_a_common_write_keeps_two_calls_from_overselling(shop, stored, title, expected):
    stored.shows.insert_one({"_id": "matinee", "sold": 99})
    stored.tickets.insert_many([{"show": "matinee"} for _ in range(99)])
    overlap_two_calls(shop)
    define(shop, "Write the document", title)
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(shop.sell, ["a", "b"], ["matinee"] * 2))
    assert stored.tickets.count_documents({}) == expected


# Protect an existing application


@pytest.fixture
def recipe(load):
    example = (ROOT / "examples/existing_application/README.md").read_text(encoding="utf-8")
    blocks = blocks_in(RULES) | blocks_in(example)
    return lambda name: load(name, blocks[f"{name}.py"])


@pytest.fixture
def database(recipe):
    module = recipe("database")
    yield module
    module.client.shut_down()


def test_the_shared_client_outlives_callers_that_close_it(database, stored):
    app = App("shop", database.get_client())
    around_first_attempts(app, roll_back)

    @app.once(key="order")
    def place(order):
        with database.get_client() as client:
            client.get_default_database().orders.insert_one({"order": order})
        database.get_client().close()

    for order in (7, 7, 8):
        place(order)
    assert sorted(each["order"] for each in stored.orders.find()) == [7, 8]


async def test_the_shared_async_client_outlives_callers_that_close_it(recipe, mongod):
    client = recipe("async_database").SharedClient(mongod.uri)
    async with client:
        await client.close()
        await client.aclose()
    assert (await client.admin.command("ping"))["ok"]
    await client.shut_down()
    with pytest.raises(InvalidOperation):
        await client.admin.command("ping")


def test_the_shared_client_can_be_shut_down(database):
    database.client.admin.command("ping")
    database.client.shut_down()
    with pytest.raises(InvalidOperation):
        database.client.admin.command("ping")


def test_a_library_joins_the_handler_once_its_factory_is_replaced(recipe, database, stored):
    library = recipe("points_library")
    app = App("shop", database.client)
    around_first_attempts(app, roll_back)

    @app.once(key="order")
    def reward(order):
        library.add_points(database.URI, "ada", 5)

    with pytest.raises(TransactionUsageError, match="another client"):
        reward(7)
    recipe("share_client")
    reward(8)
    reward(8)
    assert stored.points.find_one() == {"_id": "ada", "points": 5}


def test_the_replaced_factory_refuses_another_uri(recipe, database):
    library = recipe("points_library")
    recipe("share_client")
    with pytest.raises(ValueError, match="URI"):
        library.add_points(database.URI.replace("?", "_other?"), "ada", 5)


@pytest.fixture
def emails(monkeypatch):
    sent = []
    helpers = SimpleNamespace(send_email=sent.append, retry_on_any_error=lambda function: function)
    monkeypatch.setitem(sys.modules, "helpers", helpers)
    return sent


def order_the_last_pen_twice(service, day):
    received_at = datetime(2027, 1, day, tzinfo=UTC)
    service.place_order(7, "pen", received_at)
    with pytest.raises(service.OutOfStock):
        service.place_order(8, "pen", received_at)


def test_the_adapted_service_stores_under_faults_what_the_original_does_without(
    recipe, database, stored, emails
):
    def outcome():
        orders = list(stored.orders.find({}, {"_id": False}).sort("number"))
        return orders, stored.stock.find_one(), emails.copy()

    stored.stock.insert_one({"_id": "pen", "left": 1})
    order_the_last_pen_twice(recipe("orders_before"), day=1)
    original = outcome()
    stored.orders.delete_many({})
    stored.stock.update_one({}, {"$set": {"left": 1}})
    emails.clear()

    adapted = recipe("orders")
    adapted.create_indexes()
    with lose_reply(database.client, times=1):
        order_the_last_pen_twice(adapted, day=1)
    order_the_last_pen_twice(adapted, day=2)
    drain(adapted.app)

    assert outcome() == original
    assert (stored.orders.count_documents({}), emails) == (2, [7])


# Code that also runs outside handlers


@pytest.fixture
def orders(load, database_name):
    """The outbox's example, with a model whose signal has the recipe's receiver."""
    blocks = blocks_of("outbox.md")
    module = load("orders", blocks["orders.py"])
    receiver = load("receivers", blocks["receivers.py"]).on_order_saved
    mongoengine.connect(
        database_name,
        alias=database_name,
        mongo_client_class=lambda **_: module.client,
        uuidRepresentation="standard",
    )

    class AnnouncedOrder(mongoengine.Document):
        meta = {"db_alias": database_name, "collection": "orders"}  # noqa: RUF012

    module.Order = AnnouncedOrder
    with mongoengine.signals.post_save.connected_to(receiver, sender=AnnouncedOrder):
        yield module
    mongoengine.disconnect(database_name)


def test_a_shared_receiver_announces_each_save_outside_a_handler(orders):
    order = orders.Order().save().save()
    assert orders.app.backlog()["calls"] == 2
    assert [message.key.decode() for message in drain(orders.app)] == [str(order.id)] * 2


def test_a_shared_receiver_announces_only_a_handlers_committed_save(orders, stored):
    around_first_attempts(orders.app, roll_back)

    @orders.app.once(key="request_id")
    def create(request_id):
        orders.Order().save()

    create("request-7")
    create("request-7")
    (order,) = stored.orders.find()
    assert orders.app.backlog()["calls"] == 1
    assert [message.key.decode() for message in drain(orders.app)] == [str(order["_id"])]


# Ask before you retry


@pytest.fixture
def run_retry_recipe(load, monkeypatch):
    """Run the recipe with a client that gives up at once, as it would after a long outage."""
    page = (ROOT / "docs/client.md").read_text(encoding="utf-8")
    (source,) = (text for _, _, text in BLOCK.findall(page) if "tenacity" in text)
    impatient = functools.partial(MongoClient, saferetry=Settings(retry_ms=0))
    monkeypatch.setattr("saferetry.MongoClient", impatient)
    yield lambda: load("visits", source)
    sys.modules["visits"].client.close()


def test_the_retry_of_a_read_does_not_repeat_the_write_before_it(run_retry_recipe, admin, stored):
    # Twice, because PyMongo itself retries once.
    fault = {"times": 2, "closeConnection": True, "namespace": stored.visits.full_name}
    with fail_command(admin, app_name=stored.name, commands=["find"], **fault):
        assert run_retry_recipe().page["count"] == 1


def test_a_write_that_may_have_been_applied_is_not_retried(run_retry_recipe, stored):
    example = run_retry_recipe()
    with lose_reply(example.client), pytest.raises(AutoReconnect):
        example.retry_one_call(example.visits.update_one, {}, {"$inc": {"count": 1}})
    assert stored.visits.find_one()["count"] == 2


# Deadlines


def test_the_poll_budgets_recipe_processes_each_message(load, shop, stored):
    loop = load("budgeted_loop", blocks_of("deadlines.md")["budgeted_loop.py"])
    copy_context().run(loop.process_poll, [{"_id": 1}, {"_id": 2}], shop.db.orders.insert_one)
    assert stored.orders.distinct("_id") == [1, 2]


# Bulk writes


def test_the_decorator_for_tenacity_stops_at_a_refusal(shop):
    page = (ROOT / "docs/bulk-writes.md").read_text(encoding="utf-8")
    (decorator,) = re.findall(r"`@(retry\(.+\))`", page)
    retry = eval(decorator, {**vars(tenacity), "ConnectionFailure": ConnectionFailure})  # noqa: S307
    shop.db.accounts.insert_one({"cents": 0})
    pay_bonus = Mock(side_effect=shop.db.accounts.update_many)
    with pytest.raises(RetryRefusedError), lose_reply(shop.client, times=1):
        retry(pay_bonus)({}, {"$inc": {"cents": 100}})
    assert (pay_bonus.call_count, shop.db.accounts.find_one()["cents"]) == (2, 100)
