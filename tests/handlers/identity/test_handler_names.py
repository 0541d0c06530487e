"""Handler names, which scope idempotency keys and must be both unique and stable."""

import runpy
import threading
from collections.abc import Callable, Iterator
from functools import cached_property, partial
from types import FunctionType
from typing import Any

import pytest
from bson import Int64
from pymongo.write_concern import WriteConcern

from saferetry import App
from saferetry.errors import ConfigurationError, KeyReusedError
from saferetry.testing import MockClient, feed
from tests.support import random_name
from tests.support.driving import done
from tests.support.service import Service, sync_only


async def test_record_of_another_function_is_refused_unless_the_name_is_explicit(
    service, monkeypatch
):
    """Two services may share app and function names; `name=` declares that a function moved."""

    def handler(**options: Any) -> Callable[[str], Any]:
        # Clear the registered names, as in a new process.
        monkeypatch.setattr("saferetry._handlers.identity.names._owners", {})

        @service.once(**options)
        async def handle(key: str) -> None:
            await service.insert(key)

        return handle

    await done(handler()("k"))
    records = service.plain_db.get_collection(
        "saferetry_records", write_concern=WriteConcern("majority")
    )
    records.update_one({}, {"$set": {"function": "invoices.handle"}})
    with pytest.raises(KeyReusedError, match=r"invoices\.handle .* name='handle'"):
        await done(handler()("k"))
    await done(handler(name="handle")("k"))
    assert service.runs == 1


@sync_only
async def test_duplicate_handler_names_are_refused_across_app_instances(service):
    def handler_in_module(name: str) -> Callable[[str], None]:
        def handle(key: str) -> None: ...

        handle.__module__ = name
        return handle

    App(service.app.name, service.client).once(key="key")(handler_in_module("orders"))
    with pytest.raises(ConfigurationError, match=r"orders.*invoices.*name="):
        App(service.app.name, service.client).once(key="key")(handler_in_module("invoices"))
    App(service.app.name, service.client).once(key="key", name="other")(
        handler_in_module("invoices")
    )
    late = App(service.app.name)
    late.once(key="key")(handler_in_module("invoices"))
    with pytest.raises(ConfigurationError, match="name="):
        late.client = service.client


@pytest.mark.usefixtures("replay_disabled")
@sync_only
async def test_methods_keep_their_instance_and_subclasses_have_separate_keys(service):
    class Orders:
        collection = "orders"

        def __init__(self) -> None:
            self.runs = 0
            self.lock = threading.Lock()  # a lock cannot be copied

        @service.app.once(key="key")
        def handle(self, key: int, *lines: int) -> None:
            self.runs += 1
            service.db[self.collection].insert_one({"_id": key, "lines": lines})
            service.db[self.collection].insert_one({"_id": f"{key}, second"})

        @classmethod
        @service.app.once(key="key")
        def class_method(cls, key: int) -> None:
            service.db[cls.collection].insert_one({"_id": key})

        @staticmethod
        @service.app.once(key="key")
        def static_method(key: int) -> None:
            service.db.orders.insert_one({"_id": key})

    class Invoices(Orders):
        collection = "invoices"

        def handle(self, key: int, *lines: int) -> None:
            super().handle(key, *lines)

    orders = Orders()
    invoices = Invoices()
    service.proxy.arm(b"second")
    for each in (orders, invoices, orders):
        each.handle(1, 2, 3)
        each.class_method(4)
        each.static_method(5)
    assert orders.runs == 2
    assert service.stored(collection="orders") == ["1, second", 1, 4, 5]
    assert service.plain_db.invoices.find_one({"_id": 1}) == {"_id": 1, "lines": [2, 3]}


async def test_subclass_named_like_its_parent_has_separate_keys(service):
    class Account:
        currency = "EUR"

        @service.once("order")
        async def refund(self, order: int) -> None:
            await service.insert(self.currency)

    dollars = type("Account", (Account,), {"currency": "USD", "__module__": "dollars"})
    for account in (Account(), dollars()):
        await done(account.refund(7))
    assert service.stored() == ["EUR", "USD"]


def closures_over_collections(service: Service) -> list[Callable[[int], object]]:
    def make(collection: Any) -> Callable[[int], object]:
        return service.app.once(key="key")(lambda key: collection.insert_one({"_id": key}))

    return [make(service.db.a), make(service.db.b)]


def two_lambdas(service: Service) -> list[Callable[[int], object]]:
    first = service.app.once(key="key")(lambda key: service.db.a.insert_one({"_id": key}))
    return [first, service.app.once(key="key")(lambda key: service.db.b.insert_one({"_id": key}))]


def instances_for_two_tenants(service: Service) -> list[Callable[[int], object]]:
    class Importer:
        def __init__(self, tenant: str) -> None:
            self.collection = service.client[tenant].a

        @service.app.once(key="key")
        def handle(self, key: int) -> None:
            self.collection.insert_one({"_id": key})

    return [Importer(service.db.name).handle, Importer("another_tenant").handle]


def subclasses_in_two_modules(service: Service) -> list[Callable[[int], object]]:
    class Payment:
        @service.app.once(key="key")
        def pay(self, key: int) -> None:
            service.db.a.insert_one({"_id": key})

    return [
        type("Payment", (Payment,), {"__module__": module})().pay
        for module in ("stripe", "shop.stripe")
    ]


def closures_over_classes(service: Service) -> list[Callable[[int], object]]:
    def make(model: type) -> Callable[[int], object]:
        return service.app.once(key="key")(
            lambda key: service.db[model.__name__].insert_one({"_id": key})
        )

    return [make(str), make(int)]


@sync_only
@pytest.mark.parametrize(
    "make",
    [
        closures_over_collections,
        closures_over_classes,
        two_lambdas,
        instances_for_two_tenants,
        subclasses_in_two_modules,
    ],
)
async def test_different_handlers_with_one_name_are_refused(service, make):
    with pytest.raises((ConfigurationError, KeyReusedError)):
        for handle in make(service):
            handle(7)


def module_run_as_script_and_imported(service: Service) -> Iterator[Callable[[int], object]]:
    def pay(key: int) -> None:
        service.db.a.insert_one({"key": key})

    functions = []
    for module in ("__main__", "shop"):
        function = FunctionType(
            pay.__code__, {"__name__": module, "__file__": "/srv/shop.py"}, closure=pay.__closure__
        )
        functions.append(service.app.once(key="key")(function))
    yield from functions


def unbound_and_bound_task(service: Service) -> Iterator[Callable[[int], object]]:
    named: Any = service.app.once(key="key", name="ship")
    yield named(lambda key: service.db.a.insert_one({"key": key}))
    function: Any = named(lambda self, key: service.db.a.insert_one({"key": key}))
    # Celery builds its task classes like this.
    yield type("<lambda>", (), {"run": function})().run


def instance_with_lazy_database(
    service: Service,
) -> Iterator[Callable[[int], object]]:
    class Payments:
        @cached_property
        def db(self) -> Any:
            return service.db

        @service.app.once(key="key")
        def pay(self, key: int) -> None:
            self.db.a.insert_one({"key": key})

    payments = Payments()
    yield from (payments.pay, payments.pay, Payments().pay)


def equal_numbers_of_different_types(service: Service) -> Iterator[Callable[[int], object]]:
    @service.app.once(key="key")
    def pay(key: int, amount: float) -> None:
        service.db.a.insert_one({"key": key, "amount": amount})

    yield from (partial(pay, amount=amount) for amount in (20, Int64(20), 20.0))


@sync_only
@pytest.mark.parametrize(
    "calls",
    [
        module_run_as_script_and_imported,
        unbound_and_bound_task,
        instance_with_lazy_database,
        equal_numbers_of_different_types,
    ],
)
async def test_equivalent_calls_are_recognised_as_duplicates(service, calls):
    for call in calls(service):
        call(7)
    assert len(service.stored("key", "a")) == 1


def create_app(service: Service, collection: str = "a") -> Callable[[int], object]:
    """An application factory, as each test of a Flask application calls it."""
    app = App(service.app.name, service.client)

    def store(key: int) -> None:
        app.client[service.db.name][collection].insert_one({"key": key})

    @app.once(key="key")
    def pay(key: int) -> None:
        store(key)

    return pay


@sync_only
async def test_application_factory_may_run_again_unless_its_helpers_differ(service):
    create_app(service)(7)
    create_app(service)(7)
    assert service.stored("key", "a") == [7]
    with pytest.raises(ConfigurationError, match="do different work"):
        create_app(service, "b")


def test_topic_of_a_file_that_is_loaded_twice_has_the_newer_handler(tmp_path):
    app = App(random_name("app"), MockClient())
    handled = []
    file = tmp_path / "worker.py"
    file.write_text('@app.topic("orders")\ndef on_order(message):\n    handled.append(__name__)\n')
    for name in ("__main__", "worker"):
        runpy.run_path(str(file), {"app": app, "handled": handled}, run_name=name)
    feed(app, "orders", b"1")
    assert handled == ["worker"]

    other = tmp_path / "other.py"
    other.write_text(file.read_text())
    with pytest.raises(ConfigurationError, match="has a handler already"):
        runpy.run_path(str(other), {"app": app}, run_name="other")


def test_function_that_autoreload_has_given_new_code_runs():
    app = App("notebook", MockClient())
    module = {"__name__": "prices", "app": app}
    source = "@app.once(key='order')\ndef price(order):\n    return {}"
    exec(source.format(30), module)
    imported = module["price"]
    assert imported(1) == 30

    exec(source.format(40), module)
    imported.__code__ = module["price"].__code__  # as IPython does

    assert [imported(1), imported(2)] == [30, 40]


def test_closures_that_share_a_loops_variable_are_still_two():
    app = App("loop", MockClient())
    handlers = []
    for name in ("rows", "audit"):

        @app.once(key="order")
        def store(order):
            return name  # noqa: B023 - the case in point

        handlers.append(store)

    with pytest.raises(ConfigurationError, match="two functions are called"):
        handlers[0](7)
