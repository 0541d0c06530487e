"""The `App.once` decorator, and the errors raised for invalid configuration or usage."""

import copy
import inspect
import pickle
import threading
from collections.abc import Callable
from operator import itemgetter
from typing import Any

import pytest
from pymongo import MongoClient as PlainClient

from saferetry import App, MongoClient
from saferetry.errors import ConfigurationError, TransactionUsageError
from saferetry.testing import MockClient, make_message
from tests.support import random_name
from tests.support.driving import done
from tests.support.sessions import entered


@App("test_decorator").once(key="key")
def at_module_level(key: str, amount: int = 0) -> None:
    """Say what it does."""


class Accounts:
    @App("test_decorator").once(key="key")
    def credit(self, key: str) -> None: ...


def test_function_of_a_method_is_copied_like_any_other():
    function = Accounts().credit.__func__
    assert copy.deepcopy(function) is function


def test_method_taken_from_its_class_has_no_function_to_unwrap():
    assert not hasattr(Accounts.credit, "__func__")
    assert not hasattr(Accounts().credit.__func__, "__func__")


def test_method_that_another_descriptor_binds_is_copied_with_its_key():
    client = MockClient()

    class Traced:
        def __init__(self, function):
            self.function = function

        def __get__(self, instance, owner):
            return self.function.__get__(instance, owner)

    class Ledger:
        @Traced
        @App(random_name("app"), client).once(key="key")
        def book(self, key):
            client.shop.entries.insert_one({})

    for _ in range(2):
        copy.copy(Ledger().book)("k")
    assert client.shop.entries.count_documents({}) == 1


def test_decorated_function_keeps_its_metadata_and_can_be_pickled():
    assert pickle.loads(pickle.dumps(at_module_level)) is at_module_level  # noqa: S301 - trusted data
    assert (at_module_level.__name__, at_module_level.__doc__) == (
        "at_module_level",
        "Say what it does.",
    )
    assert list(inspect.signature(at_module_level).parameters) == ["key", "amount"]
    assert inspect.isfunction(at_module_level)


URI = "mongodb://127.0.0.1:1/shop"


async def coroutine_function(key: str) -> None: ...


def plain_function(key: str) -> None: ...


def generator(key: str) -> Any:
    yield key


USAGE_ERRORS: dict[str, tuple[Callable[[Any], Any], str]] = {
    "no name": (lambda app: App(""), "service's name"),
    "PyMongo's client": (
        lambda app: App("a", PlainClient(URI, connect=False)),
        "from saferetry import MongoClient",
    ),
    "no database": (lambda app: App("a", MongoClient("127.0.0.1", connect=False)), "database="),
    "unknown key": (
        lambda app: app.once(key="order")(plain_function),
        r"'order', which is not a parameter \(key\)",
    ),
    "unknown same": (
        lambda app: app.once(key="key", same=("order",))(plain_function),
        "same names 'order'",
    ),
    "generator": (lambda app: app.once(key="key")(generator), "Return a list"),
    "no function": (
        lambda app: app.once(key="key")(staticmethod(plain_function)),
        "below other decorators",
    ),
    "retry_on": (
        lambda app: app.once(key="key", retry_on=ValueError())(plain_function),
        "exception types",
    ),
    "on_failure": (
        lambda app: app.once(key="key", on_failure=coroutine_function)(plain_function),
        "both",
    ),
    "coroutine function": (
        lambda app: app.once(key="key")(coroutine_function),
        "needs an AsyncMongoClient",
    ),
    "no key": (lambda app: app.once()(plain_function)("k"), "has no idempotency key"),
    "a float key": (
        lambda app: app.once(key="key")(plain_function)(1.5),
        "an idempotency key must be .* not float",
    ),
    "no client": (lambda app: App("a").once(key="key")(plain_function)("k"), "set app.client"),
    "an iterator": (
        lambda app: app.once(key="key")(plain_function)(iter("k")),
        "key is a str.*iterator.* pass a list",
    ),
    "an empty key": (
        lambda app: app.once(key="key")(plain_function)(b""),
        "an idempotency key must be .* not empty",
    ),
    "a key function without parameters": (
        lambda app: app.once(key=lambda: "k")(plain_function),
        "must take an argument",
    ),
    "same as a string": (
        lambda app: app.once(key="key", same="key")(plain_function),
        "same takes names",
    ),
    "a topic without parentheses": (
        lambda app: app.topic(plain_function),
        r'write @app\.topic\("orders"\)',
    ),
    "a batch size of zero": (
        lambda app: app.topic("orders", max_batch_size=0),
        "max_batch_size must be a positive integer, not 0",
    ),
    "dead letters to the source topic": (
        lambda app: app.topic("orders", dead_letters="orders"),
        "another topic, not 'orders'",
    ),
    "no worker": (
        lambda app: app.run("kafka:9092", workers=0),
        "workers must be a positive integer, not 0",
    ),
    "a dict of settings": (
        lambda app: MongoClient(URI, saferetry={"retry_ms": 5}),
        r"Settings\(retry_ms=",
    ),
    "a lock": (
        lambda app: app.once(key=lambda key: "k")(plain_function)(threading.Lock()),
        "'key' is a lock",
    ),
}


@pytest.mark.parametrize(("make", "message"), USAGE_ERRORS.values(), ids=USAGE_ERRORS)
def test_usage_error_says_what_to_change(make, message):
    wrong = pytest.raises((ConfigurationError, TypeError), match=message)
    with MongoClient[dict[str, Any]](URI, connect=False) as client, wrong:
        make(App(random_name("app"), client))


async def test_standalone_server_is_refused_with_instructions(service, standalone):
    service.app.client = service.api.client(standalone.uri.replace("/?", "/shop?"))

    @service.once()
    async def handle(key: str) -> None: ...

    with pytest.raises(ConfigurationError, match="--replSet"):
        await done(handle("k"))


async def test_call_inside_a_bound_session_is_refused(service):
    @service.once()
    async def handle(key: str) -> None:
        await service.insert(key)

    async with entered(service.client.start_session().bind()):
        with pytest.raises(TransactionUsageError, match="call it outside"):
            await done(handle("k"))
    assert service.runs == 0


def test_call_that_does_not_fit_the_signature_names_the_handler():
    @App("signature", MockClient()).once(key="key")
    def pay(key: str, amount: int) -> None: ...

    with pytest.raises(TypeError, match=r"pay.*missing a required argument: 'amount'"):
        pay("k")


@pytest.mark.parametrize("function", [lambda: None, lambda self, message: None])
def test_topic_handler_must_take_one_argument(function):
    with pytest.raises(ConfigurationError, match="must take one argument"):
        App(random_name("app")).topic("orders")(function)


@pytest.mark.parametrize(
    "decorator", [lambda app: app.once(key="key"), lambda app: app.after_commit]
)
def test_coroutine_function_with_a_sync_client_is_first_offered_a_plain_def(decorator):
    app = App(random_name("app"), MockClient())
    with pytest.raises(ConfigurationError, match=r"plain `def`.*AsyncMongoClient.*`await`"):
        decorator(app)(coroutine_function)


async def test_decorator_without_parentheses_shares_the_records_of_one_with_them(service):
    @service.api.function
    async def credit(message):
        await done(service.db.c.insert_one({}))
        return "credited"

    message = make_message("500")
    for handler in (service.app.once(credit), service.app.once()(credit)):
        assert await done(handler(message)) == "credited"
    assert len(service.stored()) == 1


@pytest.mark.parametrize("key", ["order", ("shop", "order"), lambda order: order, itemgetter("id")])
def test_key_without_its_keyword_is_refused(key):
    with pytest.raises(ConfigurationError, match=r"write @app\.once\(key=\.\.\.\)"):
        App(random_name("app")).once(key)
