"""Two objects or closures that share a handler's keys."""

import gc
import logging
import re
import weakref
from functools import wraps
from types import SimpleNamespace
from unittest import mock

import pytest
from django.utils.functional import SimpleLazyObject

from saferetry import App, MongoClient
from saferetry.errors import KeyReusedError
from saferetry.testing import MockClient, make_message
from tests.support import random_name
from tests.support.driving import done
from tests.support.manual import BLOCK, ROOT
from tests.support.mongod import Mongod
from tests.support.service import sync_only

pytestmark = pytest.mark.extended


def message(offset):
    return make_message("book", offset=offset, timestamp=1)


def warnings(caplog):
    return [line for line in caplog.messages if "a call was skipped because" in line]


@pytest.fixture
def sink(service):
    class Sink:
        def __init__(self, held):
            self.held = held

        @service.once(None)
        async def handle(self, delivery):
            await done(service.db.c.insert_one({}))

        @service.once("order", same=("cents",))
        async def book(self, order, cents, log=None):
            return cents

        def book_through_a_wrapper(self, *args):
            return vars(Sink)["book"](self, *args)

    return Sink


@pytest.mark.parametrize("pack", [lambda each: each, lambda each: [each]], ids=["message", "poll"])
async def test_a_second_object_with_another_collection_warns_once(service, sink, caplog, pack):
    for offset in range(2):
        await done(sink(service.db.rows).handle(pack(message(offset))))
        await done(sink(service.db.audit).handle(pack(message(offset))))
    assert len(warnings(caplog)) == 1


@pytest.mark.parametrize("pack", [lambda each: each, lambda each: [each]], ids=["message", "poll"])
async def test_a_second_object_is_refused_while_the_first_is_in_use(service, sink, pack):
    rows, audit = sink(service.db.rows), sink(service.db.audit)
    await done(rows.handle(pack(message(0))))
    with pytest.raises(KeyReusedError, match="another collection"):
        await done(audit.handle(pack(message(0))))
    await done(rows.handle(pack(message(0))))
    assert service.runs == 1


async def test_the_remedy_completes_a_batch_that_overlaps(service, sink):
    january, february = sink(service.db.january), sink(service.db.february)
    await done(january.handle([message(0)]))
    with pytest.raises(KeyReusedError, match="same work, repeat the call with that object"):
        await done(february.handle([message(0), message(1)]))
    await done(january.handle([message(0), message(1)]))
    assert service.runs == 2


async def test_objects_that_share_keys_on_purpose_can_move_to_one_function(service):
    class Campaign:
        def __init__(self, coupons):
            self.coupons = coupons

        @service.once("customer")
        async def grant(self, customer, cents):
            await done(self.coupons.insert_one({"_id": customer, "cents": cents}))

    web, post = Campaign(service.db.web), Campaign(service.db.post)
    await done(web.grant("ada", 500))
    with pytest.raises(KeyReusedError, match="one plain function") as refusal:
        await done(post.grant("ada", 500))
    (advised_name,) = re.findall(r"name='(.+?)'", str(refusal.value))

    with (  # as in the process of the next deployment
        mock.patch.dict("saferetry._handlers.identity.names._owners", clear=True),
        mock.patch.dict("saferetry._handlers.identity.receivers._latest_runs", clear=True),
    ):

        @service.once("customer", name=advised_name, same=("customer", "cents"))
        async def grant_coupon(channel, customer, cents):
            await done(service.db[channel].insert_one({"_id": customer, "cents": cents}))

        for channel, customer in [("post", "ada"), ("post", "bob"), ("web", "bob")]:
            await done(grant_coupon(channel, customer, 500))
    assert service.stored(collection="web") == ["ada"]
    assert service.stored(collection="post") == ["bob"]


@pytest.mark.parametrize("pack", [lambda each: each, lambda each: [each]], ids=["message", "poll"])
def test_tenants_with_records_of_their_own_may_use_the_same_keys(pack, caplog):
    client, app_name = MockClient(), random_name("app")

    class Tenant:
        def __init__(self, name):
            self.invoices = client[name].invoices

            @App(app_name, client, database=name).once()
            def bill(delivery):
                self.invoices.insert_one({})

            self.bill = bill

    tenants = [Tenant(name) for name in ("north", "south", "west")]
    for tenant in tenants * 2:
        tenant.bill(pack(message(0)))
    assert [tenant.invoices.count_documents({}) for tenant in tenants] == [1, 1, 1]
    assert warnings(caplog) == []


class Biller:
    """A tenant with a client and an app of its own."""

    def __init__(self, app_name, client, database, collection):
        self.invoices = client[database][collection]

        @App(app_name, client, database=database).once(key="month")
        def bill(month):
            self.invoices.insert_one({"month": month})

        self.bill = bill


def test_a_tenant_on_another_cluster_may_use_the_same_keys(mongod, database_name):
    app_name = random_name("app")
    with Mongod() as other, MongoClient(mongod.uri) as first, MongoClient(other.uri) as second:
        north = Biller(app_name, first, database_name, "north")
        south = Biller(app_name, second, database_name, "south")
        for tenant in (north, south, north):
            tenant.bill("January")
            tenant.bill("February")
        assert [each.invoices.count_documents({}) for each in (north, south)] == [2, 2]


def test_an_object_with_another_client_of_the_cluster_is_refused(mongod, database_name):
    app_name = random_name("app")
    with MongoClient(mongod.uri) as first, MongoClient(mongod.uri) as second:
        north = Biller(app_name, first, database_name, "north")
        south = Biller(app_name, second, database_name, "south")
        north.bill("January")
        with pytest.raises(KeyReusedError):
            south.bill("January")


async def test_the_object_that_loses_a_race_is_refused(service):
    class Sink:
        def __init__(self, collection):
            self.collection = collection

        @service.once(None)
        async def handle(self, delivery):
            await service.wait_until(lambda: service.runs >= 2)
            await done(self.collection.insert_one({}))

    sinks = [Sink(service.db.rows), Sink(service.db.audit)]

    async def deliver(number):
        try:
            await done(sinks[number].handle(message(0)))
        except KeyReusedError:
            return 0
        return 1

    stored = await service.api.run_concurrently(deliver, 2)
    assert stored == [len(service.stored(collection=name)) for name in ("rows", "audit")]
    assert sum(stored) == 1


def test_a_second_subclass_that_shares_the_keys_is_refused():
    def traced(function):
        return wraps(function)(lambda *args: function(*args))  # noqa: PLW0108

    class Sink:
        @traced
        @App(random_name("app"), MockClient()).once(key="order", same=())
        def handle(self, order):
            return type(self).__name__

    rows, audit = (type(name, (Sink,), {})() for name in ("Rows", "Audit"))
    assert rows.handle(7) == type("Rows", (Sink,), {})().handle(7) == "Rows"
    with pytest.raises(KeyReusedError, match="another class"):
        audit.handle(7)


async def test_the_workers_of_a_pool_share_keys_whatever_they_open_later(service, sink):
    first, second = sink(service.db.rows), sink(service.db.rows)
    await done(first.handle(message(0)))
    first.errors = service.db.errors
    first.latest, second.latest = service.db.january, service.db.february
    await done(second.handle(message(0)))
    assert service.runs == 1


async def test_an_object_that_has_failed_may_leave_the_work_to_another(service):
    class Sink:
        def __init__(self, collection):
            self.collection = collection

        @service.once(None)
        async def handle(self, delivery):
            if self is primary:
                raise LookupError
            await done(self.collection.insert_one({}))

    primary, backup = Sink(service.db.rows), Sink(service.db.spare)
    with pytest.raises(LookupError):
        await done(primary.handle(message(0)))
    for each in (backup, primary, backup):
        await done(each.handle(message(0)))
    assert service.runs == 2


async def test_the_object_of_an_earlier_request_does_not_count(service, sink):
    gc.disable()
    try:
        for month in ("january", "february"):
            view = sink(service.db[month])
            view.cycle = view
            await done(view.handle(message(0)))
    finally:
        gc.enable()
    assert service.runs == 1


async def test_a_second_consumer_warns_when_it_catches_up(sink, caplog):
    for each in (sink("rows"), sink("audit")):
        for offset in range(10):
            await done(each.handle(message(offset)))
    assert len(warnings(caplog)) == 1


async def test_two_closures_from_one_factory_warn(service, caplog):
    def create(repository):
        async def async_handle(delivery):
            await repository.rows.insert_one({})

        def handle(delivery):
            repository.rows.insert_one({})

        return service.app.once()(async_handle if service.api.is_async else handle)

    for rows in (service.db.rows, service.db.audit):
        await done(create(SimpleNamespace(rows=rows))(message(0)))
    assert len(warnings(caplog)) == 1


async def test_a_redelivery_neither_warns_nor_keeps_an_object_alive(service, sink, caplog):
    first = sink(service.db.rows)
    await done(first.handle(message(0)))
    await done(first.handle(message(0)))
    first = weakref.ref(first)
    gc.collect()
    await done(sink(service.db.rows).handle(message(0)))
    assert first() is None
    assert caplog.messages == []


@pytest.mark.parametrize("method", ["book", "book_through_a_wrapper"])
async def test_another_database_warns_although_same_lists_parameters(service, sink, caplog, method):
    """It is no error, because one ledger may also have a database for each month."""
    north, south = (getattr(sink(service.client[name]), method) for name in ("north", "south"))
    for book in (north, south, south):
        assert await done(book(7, 30, logging.getLogger())) == 30
    (warning,) = warnings(caplog)
    assert "another database" in warning


async def test_a_lazy_attribute_is_not_loaded_before_the_transaction(sink):
    loads = []
    await done(sink(SimpleLazyObject(lambda: loads.append(1))).book(7, 30))
    assert loads == []


@sync_only
async def test_the_manuals_recipe_serves_both_sinks_and_keeps_completed_work(
    service, caplog, monkeypatch
):
    class Sink:
        @service.app.once()
        def handle(self, message):
            service.db.rows.insert_one({"value": message.value()})

    Sink().handle(message(0))
    monkeypatch.setattr("saferetry._handlers.identity.names._owners", {})  # as after a deployment
    gc.collect()
    page = (ROOT / "docs/idempotent-handlers.md").read_text(encoding="utf-8")
    (recipe,) = [code for _, title, code in BLOCK.findall(page) if title == "sinks.py"]
    program = {"__name__": "sinks", "app": service.app, "db": service.db}
    exec(recipe, program)

    for offset in (0, 1, 1):
        for each in program["sinks"]:
            each.handle(message(offset))

    assert service.stored("value", "rows") == service.stored("value", "audit") == [b"book"] * 2
    assert caplog.messages == []
