"""Keys, arguments and names: which calls are the same piece of work, and what is refused before it can go wrong."""

from __future__ import annotations

import datetime as dt
import inspect
import pickle
import threading
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from decimal import Decimal
from functools import cached_property, partial
from types import FunctionType, SimpleNamespace
from typing import Any

import pytest
from bson import Int64, ObjectId
from pymongo import MongoClient as PlainClient
from pymongo.write_concern import WriteConcern

from saferetry import App, MongoClient
from saferetry.errors import ConfigurationError, KeyReusedError
from tests.support import Mongod, random_name
from tests.support.driving import done
from tests.support.recording import Records

for_threads = pytest.mark.parametrize("api", ["sync"], indirect=True)
NUMBER = uuid.UUID(int=7)
KEYS = [
    (7, "7", b"7"),
    (NUMBER, str(NUMBER)),
    (b"\xff", b"\xff"),
    (ObjectId("7" * 24), "7" * 24),
    ("a\0b", b"a\0b"),
]


@pytest.mark.parametrize("keys", KEYS, ids=repr)
async def test_a_key_is_compared_as_text(records: Records, keys: tuple[Any, ...]) -> None:
    @records.once()
    async def handle(key: object) -> None:
        await done(records.db.c.insert_one({}))

    for key in keys:
        await done(handle(key))
    assert len(records.found()) == 1


DAY = dt.date(2024, 2, 29)
CALLS: list[tuple[dict[str, Any], dict[str, Any], bool]] = [
    ({"x": {"a": 1, "b": 2}}, {"x": {"b": 2, "a": 1}}, True),
    ({"x": (1, Decimal("1.10"), DAY)}, {"x": [1, Decimal("1.10"), DAY]}, True),
    ({"x": 1, "z": 0}, {"x": 1, "y": 2, "z": 0}, True),  # 2 is y's default
    ({"x": 1}, {"x": 2}, False),
    ({"x": 1}, {"x": 1, "y": 3}, False),
    ({"x": 1}, {"x": 1, "z": 0}, False),
    ({"x": [1, 2]}, {"x": [2, 1]}, False),
]


@pytest.mark.parametrize(("first", "second", "is_same"), CALLS, ids=repr)
async def test_a_key_with_other_arguments_is_refused(
    records: Records, first: dict[str, Any], second: dict[str, Any], is_same: bool
) -> None:
    @records.once()
    async def handle(key: str, x: object, y: int = 2, **more: object) -> None:
        await done(records.db.c.insert_one({}))

    await done(handle("k", **first))
    if is_same:
        await done(handle("k", **second))
    else:
        with pytest.raises(KeyReusedError):
            await done(handle("k", **second))
    assert records.runs == 1


async def test_the_entry_of_another_function_is_refused(
    records: Records, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As where two services have an app's name and a function's name in common, unless it says that it was moved."""

    def handler(**options: Any) -> Callable[[str], Any]:
        monkeypatch.setattr("saferetry.handlers._names", {})  # as in a new process

        @records.once(**options)
        async def handle(key: str) -> None:
            await records.insert(key)

        return handle

    await done(handler()("k"))
    entries = records.real.get_collection(
        "saferetry_records", write_concern=WriteConcern("majority")
    )
    entries.update_one({}, {"$set": {"function": "invoices.handle"}})
    with pytest.raises(KeyReusedError, match=r"invoices\.handle .* name='handle'"):
        await done(handler()("k"))
    await done(handler(name="handle")("k"))
    assert records.runs == 1


async def test_same_names_what_must_be_equal_where_others_change(records: Records) -> None:
    @records.once(same=("amount",))
    async def handle(key: str, amount: int, request: object) -> None:
        await done(records.db.c.insert_one({}))

    await done(handle("k", 1, object()))
    await done(handle("k", 1, threading.Lock()))
    with pytest.raises(KeyReusedError):
        await done(handle("k", 2, object()))


async def test_a_record_delivered_again_adds_nothing_whatever_is_new_in_its_documents(
    records: Records,
) -> None:
    @records.once()
    async def handle(key: str) -> str:
        for _ in range(2):  # two equal writes are two writes
            await done(records.db.c.insert_one({"order": 7}))
        await records.insert(ObjectId(), at=dt.datetime.now(dt.UTC), id=str(uuid.uuid4()))
        await done(records.db.lists.update_one({"_id": 1}, {"$push": {"orders": 7}}, upsert=True))
        return f"run {records.runs}"

    assert await done(handle("k")) == "run 1"
    first = list(records.real.c.find())
    for _ in range(3):
        records.connect()
        assert await done(handle("k")) == "run 1"
    assert records.runs == 1
    assert list(records.real.c.find()) == first
    assert [sorted(document) for document in first] == [
        ["_id", "order"],
        ["_id", "order"],
        ["_id", "at", "id"],
    ]
    assert records.found("orders", "lists") == [[7]]


@dataclass
class Attributes:
    """A message as aiokafka and kafka-python have it."""

    topic: str
    partition: int
    offset: int
    key: bytes | None
    value: bytes
    timestamp: int


class Methods:
    """A message as confluent-kafka has it; it cannot be copied."""

    def __init__(self, *parts: Any) -> None:
        self._parts, self._lock = Attributes(*parts), threading.Lock()

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        value = getattr(self._parts, name)
        return lambda: value


@pytest.mark.parametrize(
    "message", [Attributes, Methods, lambda *parts: SimpleNamespace(raw_message=Methods(*parts))]
)
async def test_a_kafka_message_is_its_own_key_unless_its_topic_begins_anew(
    records: Records, message: Any
) -> None:
    @records.once(None)
    async def handle(message: object) -> None:
        await done(records.db.c.insert_one({}))

    for offset in (5, 6, 5):
        await done(handle(message("orders", 0, offset, b"k", b"{}", 1)))
    assert records.runs == 2
    with pytest.raises(KeyReusedError):
        await done(handle(message("orders", 0, 5, b"k", b"{}", 2)))


@pytest.mark.usefixtures("handlers_run_again")
@for_threads
async def test_methods_keep_their_self_and_subclasses_do_their_own_work(records: Records) -> None:
    class Orders:
        collection = "orders"

        def __init__(self) -> None:
            self.runs, self.lock = 0, threading.Lock()  # a lock cannot be copied

        @records.app.once(key="key")
        def handle(self, key: int, *lines: int) -> None:
            self.runs += 1
            records.db[self.collection].insert_one({"_id": key, "lines": lines})
            records.db[self.collection].insert_one({"_id": f"{key}, second"})

        @classmethod
        @records.app.once(key="key")
        def of_class(cls, key: int) -> None:
            records.db[cls.collection].insert_one({"_id": key})

        @staticmethod
        @records.app.once(key="key")
        def of_nobody(key: int) -> None:
            records.db.orders.insert_one({"_id": key})

    class Invoices(Orders):
        collection = "invoices"

        def handle(self, key: int, *lines: int) -> None:
            super().handle(key, *lines)

    orders, invoices = Orders(), Invoices()
    records.proxy.arm(b"second")
    for each in (orders, invoices, orders):
        each.handle(1, 2, 3)
        each.of_class(4)
        each.of_nobody(5)
    assert orders.runs == 2
    assert records.found(collection="orders") == ["1, second", 1, 4, 5]
    assert records.real.invoices.find_one({"_id": 1}) == {"_id": 1, "lines": [2, 3]}


def by_a_factory(records: Records) -> list[Callable[[int], object]]:
    def make(collection: Any) -> Callable[[int], object]:
        return records.app.once(key="key")(lambda key: collection.insert_one({"_id": key}))

    return [make(records.db.a), make(records.db.b)]


def by_lambdas(records: Records) -> list[Callable[[int], object]]:
    first = records.app.once(key="key")(lambda key: records.db.a.insert_one({"_id": key}))
    return [first, records.app.once(key="key")(lambda key: records.db.b.insert_one({"_id": key}))]


def by_objects(records: Records) -> list[Callable[[int], object]]:
    class Importer:
        def __init__(self, tenant: str) -> None:
            self.collection = records.client[tenant].a

        @records.app.once(key="key")
        def handle(self, key: int) -> None:
            self.collection.insert_one({"_id": key})

    return [Importer(records.db.name).handle, Importer("another_tenant").handle]


def by_subclasses_in_two_modules(records: Records) -> list[Callable[[int], object]]:
    class Payment:
        @records.app.once(key="key")
        def pay(self, key: int) -> None:
            records.db.a.insert_one({"_id": key})

    return [
        type("Payment", (Payment,), {"__module__": module})().pay
        for module in ("stripe", "shop.stripe")
    ]


def by_a_factory_for_classes(records: Records) -> list[Callable[[int], object]]:
    def make(model: type) -> Callable[[int], object]:
        return records.app.once(key="key")(
            lambda key: records.db[model.__name__].insert_one({"_id": key})
        )

    return [make(str), make(int)]


@for_threads
@pytest.mark.parametrize(
    "make",
    [by_a_factory, by_a_factory_for_classes, by_lambdas, by_objects, by_subclasses_in_two_modules],
)
async def test_two_pieces_of_work_under_one_name_are_never_taken_for_one(
    records: Records, make: Callable[[Records], list[Callable[[int], object]]]
) -> None:
    with pytest.raises((ConfigurationError, KeyReusedError)):
        for handle in make(records):
            handle(7)


def in_a_file_that_is_started_and_imported(records: Records) -> Iterator[Callable[[int], object]]:
    def pay(key: int) -> None:
        records.db.a.insert_one({"key": key})

    functions = []
    for module in ("__main__", "shop"):
        function = FunctionType(
            pay.__code__, {"__name__": module, "__file__": "/srv/shop.py"}, closure=pay.__closure__
        )
        functions.append(records.app.once(key="key")(function))
    yield from functions


def in_a_task_that_gets_its_own_object(records: Records) -> Iterator[Callable[[int], object]]:
    named: Any = records.app.once(key="key", name="ship")
    yield named(lambda key: records.db.a.insert_one({"key": key}))
    function: Any = named(lambda self, key: records.db.a.insert_one({"key": key}))
    yield type("<lambda>", (), {"run": function})().run  # as Celery does it


def by_an_object_that_finds_its_database_later(
    records: Records,
) -> Iterator[Callable[[int], object]]:
    class Payments:
        @cached_property
        def db(self) -> Any:
            return records.db

        @records.app.once(key="key")
        def pay(self, key: int) -> None:
            self.db.a.insert_one({"key": key})

    payments = Payments()
    yield from (payments.pay, payments.pay, Payments().pay)


def with_a_number_from_the_database(records: Records) -> Iterator[Callable[[int], object]]:
    @records.app.once(key="key")
    def pay(key: int, amount: float) -> None:
        records.db.a.insert_one({"key": key, "amount": amount})

    yield from (partial(pay, amount=amount) for amount in (20, Int64(20), 20.0))


@for_threads
@pytest.mark.parametrize(
    "calls",
    [
        in_a_file_that_is_started_and_imported,
        in_a_task_that_gets_its_own_object,
        by_an_object_that_finds_its_database_later,
        with_a_number_from_the_database,
    ],
)
async def test_work_is_known_again_after_months(
    records: Records, calls: Callable[[Records], Iterator[Callable[[int], object]]]
) -> None:
    for call in calls(records):
        call(7)
    assert len(records.found("key", "a")) == 1


@for_threads
async def test_two_functions_of_one_name_are_refused_in_the_whole_process(records: Records) -> None:
    def of_module(name: str) -> Callable[[str], None]:
        def handle(key: str) -> None: ...

        handle.__module__ = name
        return handle

    App(records.app.name, records.client).once(key="key")(of_module("orders"))
    with pytest.raises(ConfigurationError, match=r"orders.*invoices.*name="):
        App(records.app.name, records.client).once(key="key")(of_module("invoices"))
    App(records.app.name, records.client).once(key="key", name="other")(of_module("invoices"))
    late = App(records.app.name)
    late.once(key="key")(of_module("invoices"))
    with pytest.raises(ConfigurationError, match="name="):
        late.client = records.client


async def test_records_are_remembered_where_the_newest_client_works(records: Records) -> None:
    @records.once()
    async def handle(key: str) -> None:
        await done(records.db.c.insert_one({}))

    await done(handle("k"))
    other = records.real = records.real.client[random_name("test")]
    records.connect()
    await done(handle("k"))
    assert (len(records.found()), len(records.found(collection="saferetry_records"))) == (1, 1)
    other.client.drop_database(other.name)


@App("test_who_a_record_is").once(key="key")
def at_module_level(key: str, amount: int = 0) -> None:
    """Say what it does."""


def test_a_decorated_function_still_is_one() -> None:
    assert pickle.loads(pickle.dumps(at_module_level)) is at_module_level  # noqa: S301 - our own
    assert (at_module_level.__name__, at_module_level.__doc__) == (
        "at_module_level",
        "Say what it does.",
    )
    assert list(inspect.signature(at_module_level).parameters) == ["key", "amount"]
    assert inspect.isfunction(at_module_level)


async def coroutine_function(key: str) -> None: ...
def plain_function(key: str) -> None: ...
def generator(key: str) -> Any:
    yield key


URI = "mongodb://127.0.0.1:1/shop"
MISTAKES: dict[str, tuple[Callable[[Any], Any], str]] = {
    "no name": (lambda app: App(""), "service's name"),
    "PyMongo's client": (
        lambda app: App("a", PlainClient(URI, connect=False)),
        "from saferetry import MongoClient",
    ),
    "no database": (lambda app: App("a", MongoClient("127.0.0.1", connect=False)), "database="),
    "unknown key": (
        lambda app: app.once(key="order")(plain_function),
        r"'order', which is no parameter of it \(key\)",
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
        "types of exceptions",
    ),
    "on_failure": (
        lambda app: app.once(key="key", on_failure=coroutine_function)(plain_function),
        "both",
    ),
    "coroutine function": (
        lambda app: app.once(key="key")(coroutine_function),
        "needs an AsyncMongoClient",
    ),
    "no key": (lambda app: app.once()(plain_function)("k"), "has no key"),
    "a fraction for a key": (
        lambda app: app.once(key="key")(plain_function)(1.5),
        "a key must be .* not float",
    ),
    "no client": (lambda app: App("a").once(key="key")(plain_function)("k"), "set app.client"),
    "an iterator": (
        lambda app: app.once(key="key")(plain_function)(iter("k")),
        "key is a str.*iterator.* pass a list",
    ),
    "an empty key": (
        lambda app: app.once(key="key")(plain_function)(b""),
        "a key must be .* not empty",
    ),
    "a key for all": (
        lambda app: app.once(key=lambda: "k")(plain_function),
        "must take an argument",
    ),
    "a name that is no tuple": (
        lambda app: app.once(key="key", same="key")(plain_function),
        "same takes names",
    ),
    "a topic without parentheses": (
        lambda app: app.topic(plain_function),
        r'write @app\.topic\("orders"\)',
    ),
    "no message together": (
        lambda app: app.topic("orders", together=0),
        "together is a whole number from 1, not 0",
    ),
    "dead letters for themselves": (
        lambda app: app.topic("orders", dead_letters="orders"),
        "another topic, not 'orders'",
    ),
    "no worker": (
        lambda app: app.run("kafka:9092", workers=0),
        "workers is a whole number from 1, not 0",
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


@pytest.mark.parametrize(("make", "message"), MISTAKES.values(), ids=MISTAKES)
def test_a_mistake_is_named_with_what_to_change(make: Callable[[Any], Any], message: str) -> None:
    wrong = pytest.raises((ConfigurationError, TypeError), match=message)
    with MongoClient[dict[str, Any]](URI, connect=False) as client, wrong:
        make(App(random_name("app"), client))


@pytest.mark.parametrize(
    ("result", "message"),
    [(threading.Lock(), "returned a lock"), ("x" * 2**24, "too large")],
    ids=type,
)
async def test_a_result_that_cannot_be_stored_is_an_error_at_once(
    records: Records, result: object, message: str
) -> None:
    @records.once()
    async def handle(key: str) -> object:
        await records.insert(1)
        return result

    with pytest.raises(Exception, match=message):
        await done(handle("k"))
    assert records.found() == []
    assert records.runs == 1


async def test_a_result_comes_back_as_mongodb_gives_it_from_the_first_call_on(
    records: Records,
) -> None:
    @records.once()
    async def handle(key: str) -> object:
        inserted = await done(records.db.c.insert_one({}))
        return (
            (1, {"key": NUMBER}) if key == "k" else inserted
        )  # what PyMongo returns from a write is nobody's result

    assert await done(handle("k")) == await done(handle("k")) == [1, {"key": NUMBER}]
    assert (
        await done(handle("the driver's result"))
        is await done(handle("the driver's result"))
        is None
    )


async def test_a_standalone_server_is_refused_with_what_to_do(
    records: Records, standalone: Mongod
) -> None:
    records.app.client = records.api.client(standalone.uri.replace("/?", "/shop?"))

    @records.once()
    async def handle(key: str) -> None: ...

    with pytest.raises(ConfigurationError, match="--replSet"):
        await done(handle("k"))


async def test_the_function_of_a_key_gets_the_parameters_that_it_names_or_the_first_one(
    records: Records,
) -> None:
    def recorded(key: Callable[..., Any], name: str = "") -> Callable[..., Any]:
        @records.once(key, name=name)
        async def handle(user: str, order: int = 7) -> None:
            await done(records.db.c.insert_one({"order": order}))

        return handle

    keys: list[Callable[..., Any]] = [
        lambda order, user: f"{order} of {user}",
        lambda user: user,
        lambda u: u,
        str,
    ]
    for number, key in enumerate(keys):
        handle = recorded(key, f"handle {number}")
        await done(handle("ann"))
        await done(handle(user="ann", order=7))
    assert [entry["key"] for entry in records.found(collection="saferetry_records")] == [
        "7 of ann",
        "ann",
        "ann",
        "ann",
    ]
    with pytest.raises(ConfigurationError, match=r"'o', which is no parameter \(user, order\)"):
        recorded(lambda o, user: f"{o} of {user}")


async def test_a_database_or_collection_as_an_argument_is_compared_by_name(records):
    @records.once()
    async def handle(key, database, collection):
        await done(collection.insert_one({"_id": key}))

    for _ in range(2):
        await done(handle("k", records.db, records.db.c))
    with pytest.raises(KeyReusedError):
        await done(handle("k", records.db, records.db.other))
    assert records.found() == ["k"]
