"""The reset of arguments that hold a proxy, a cached collection or a resource of their own."""

import asyncio
import gc
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property

import attrs
import celery.local
import pydantic
import pymongo
import pytest
from werkzeug.local import LocalProxy

import saferetry
from tests.handlers.reset.arguments import Plain, run_thrice
from tests.support.driving import done


class User(pydantic.BaseModel):
    cents: int
    role: object = None


class ForwardsMissing:
    """A proxy that forwards only the attributes that it lacks."""

    __slots__ = ("find",)

    def __init__(self, find):
        object.__setattr__(self, "find", find)

    @property
    def __class__(self):
        return type(self.find())

    def __getattr__(self, name):
        return getattr(self.find(), name)

    def __setattr__(self, name, value):
        setattr(self.find(), name, value)


class ForwardsAll(ForwardsMissing):
    __slots__ = ()

    def __getattribute__(self, name):
        find = object.__getattribute__(self, "find")
        return find if name == "find" else getattr(find(), name)


class HoldsTarget(ForwardsMissing):
    __slots__ = ("target",)

    def __init__(self, find):
        object.__setattr__(self, "target", find())

    def find(self):
        return self.target


# Each kind of proxy, which takes a function that finds the target, with a class for the target.
PROXIES = {
    "Werkzeug": (LocalProxy, Plain),
    "Werkzeug and a model": (LocalProxy, User),
    "Celery": (celery.local.Proxy, Plain),
    "weak": (lambda find: weakref.proxy(find()), Plain),
    "forwards what it lacks": (ForwardsMissing, User),
    "forwards everything": (ForwardsAll, Plain),
    "holds its target": (HoldsTarget, Plain),
}


@pytest.fixture
def withdraw_with_conflict(service, admin):
    """Take 30 cents from `request.user` in a handler whose first attempt has a write conflict."""
    accounts = service.db.accounts
    for_others = admin[service.db.name].accounts
    for_others.insert_one({"_id": 1})

    @service.once(same=())
    async def withdraw(key, request):
        request.user.cents -= 30
        await done(accounts.find_one())
        if service.runs == 1:
            with ThreadPoolExecutor(1) as pool:
                pool.submit(for_others.update_one, {}, {"$inc": {"visits": 1}}).result()
        await done(accounts.update_one({}, {"$set": {"cents": request.user.cents}}))

    async def call(user):
        await done(withdraw("k", Plain(user=user)))
        assert service.runs == 2
        return for_others.find_one()["cents"]

    return call


async def test_a_change_through_a_proxy_is_stored_once(withdraw_with_conflict):
    user = Plain(cents=100)

    assert await withdraw_with_conflict(LocalProxy(lambda: user)) == 70


@pytest.mark.parametrize("fee", [0, 30], ids=["reader", "modifier"])
@pytest.mark.parametrize(("proxy", "make"), PROXIES.values(), ids=PROXIES)
def test_the_target_of_a_proxy_is_reset_and_keeps_its_constants(proxy, make, fee):
    owner = Plain()
    user = make(cents=100, role=owner)

    def work(request):
        request.user.cents -= fee
        return request.user.cents, request.user.role is owner

    assert run_thrice(work, Plain(user=proxy(lambda: user))) == [(100 - fee, True)] * 3


@pytest.mark.parametrize("proxy", [LocalProxy, ForwardsAll, celery.local.Proxy])
def test_the_holder_of_a_proxy_for_a_service_is_reset_only_if_it_has_changed(proxy):
    shared = Plain(lock=threading.Lock())
    cart = Plain(cents=100, service=proxy(lambda: shared))

    def add_fee(given):
        given.cents += 10
        return given.cents, given.service.lock is shared.lock

    assert run_thrice(lambda given: given is cart, cart) == [True] * 3
    assert run_thrice(add_fee, cart) == [(110, True)] * 3


async def test_an_attrs_object_that_caches_a_collection_is_reset(service, withdraw_with_conflict):
    @attrs.define
    class Account:
        cents: int

        @cached_property
        def collection(self):
            return service.db.accounts

    account = Account(100)
    assert account.collection.name == "accounts"

    assert await withdraw_with_conflict(account) == 70


def test_an_attrs_constant_with_a_filled_cache_stays_itself():
    @attrs.define
    class Kind:
        @cached_property
        def label(self):
            return Plain(text="refund")

    refund = Kind()
    assert refund.label.text == "refund"

    assert run_thrice(lambda given: given is refund, refund) == [True] * 3


def test_an_attrs_constant_that_caches_a_collection_stays_itself():
    @attrs.define
    class Tenant:
        @cached_property
        def orders(self):
            return client.shop.orders

    with pymongo.MongoClient(connect=False) as client:
        tenant = Tenant()
        assert tenant.orders.name == "orders"
        assert run_thrice(lambda given: given is tenant, tenant) == [True] * 3


@pytest.mark.parametrize("hold", [Plain, User])
def test_data_that_an_attrs_object_caches_together_with_a_service_is_reset(hold):
    @attrs.define
    class Work:
        @cached_property
        def buffer(self):
            return Plain(lock=threading.Lock(), lines=[])

    def add_fee(given):
        given.role.buffer.lines.append("fee")
        return list(given.role.buffer.lines)

    work = Work()
    assert work.buffer.lines == []
    assert run_thrice(add_fee, hold(cents=0, role=work)) == [["fee"]] * 3


def test_a_subclass_of_an_attrs_class_keeps_the_lock_that_it_adds():
    @attrs.define
    class Settings:
        name: str

    class Service(Settings):
        pass

    shared = Service("rates")
    shared.lock = threading.Lock()

    assert run_thrice(lambda given: given.lock is shared.lock, shared) == [True] * 3


@pytest.mark.parametrize("slots", [("__dict__",), ("path", "stream"), ("__dict__", "stream")])
async def test_a_failed_copy_does_not_delete_the_originals_file(service, tmp_path, slots):
    class Upload:
        __slots__ = slots  # they are copied in alphabetical order

        def __init__(self, path, file):
            self.path = path
            self.stream = file

        def __del__(self):
            if hasattr(self, "path"):
                self.path.unlink(missing_ok=True)

    @service.once(same=())
    async def store(key, upload):
        await service.insert(key, text=upload.path.read_text())

    path = tmp_path / "invoice"
    path.write_text("30 cents")
    with path.open() as file:
        await done(store("k", Upload(path, file)))

    assert service.stored("text") == ["30 cents"]


async def test_a_service_that_holds_the_event_loop_prints_no_error(monkeypatch):
    """The async client of PyMongo 4.17 is such a service."""
    printed = []
    monkeypatch.setattr("sys.unraisablehook", printed.append)
    shared = Plain(loop=asyncio.get_running_loop())

    assert run_thrice(lambda given: given is shared, shared) == [True] * 3
    gc.collect()
    assert printed == []


async def test_an_async_client_that_holds_the_event_loop_prints_no_error(monkeypatch):
    printed = []
    monkeypatch.setattr("sys.unraisablehook", printed.append)
    async with saferetry.AsyncMongoClient(connect=False) as client:
        client.loop = asyncio.get_running_loop()  # as each lock does once a task has waited for it
        shared = Plain(orders=client.shop.orders)

        assert run_thrice(lambda given: given is shared, shared) == [True] * 3
    gc.collect()
    assert printed == []


def test_an_object_that_holds_a_closed_event_loop_is_reset():
    """A semaphore keeps the loop of an `asyncio.run` that has ended."""

    def add_fee(order):
        order.cents += 10
        return order.cents

    loop = asyncio.BaseEventLoop()  # that of Unix can have an uncopyable part on Python 3.14
    loop.close()

    assert run_thrice(add_fee, Plain(cents=100, loop=loop)) == [110] * 3
