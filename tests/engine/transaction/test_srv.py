"""Clients with a `mongodb+srv` URI, which may resolve their name only at their first operation."""

import dns.message
import dns.resolver
import pytest
from pymongo import InsertOne, WriteConcern
from pymongo.errors import ConfigurationError

import saferetry
from saferetry._tools.cli.options import load_app
from saferetry.errors import TransactionUsageError
from tests.support.clock import shorten_backoff
from tests.support.driving import done
from tests.support.srv import SrvName

pytestmark = [pytest.mark.extended, pytest.mark.both_runners]


def unacknowledged(db):
    return db.get_collection("c", write_concern=WriteConcern(w=0))


WRITES = {
    "update_one": lambda db: db.c.update_one({}, {"$inc": {"n": 1}}, upsert=True),
    "bulk_write": lambda db: db.c.bulk_write([InsertOne({})]),
    "command": lambda db: db.command("insert", "c", documents=[{}]),
    "unacknowledged": lambda db: unacknowledged(db).insert_one({}),
    "unacknowledged bulk": lambda db: unacknowledged(db).insert_many([{}], ordered=False),
}
READS = {
    "find_one": lambda db: db.c.find_one(),
    "ping": lambda db: db.command("ping"),
}
OUTAGES = {
    "timeout": lambda: dns.resolver.LifetimeTimeout(timeout=20.0, errors=[]),
    "server failure": lambda: dns.resolver.NoNameservers(
        request=dns.message.make_query("cluster", "SRV"), errors=[]
    ),
}


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    shorten_backoff(monkeypatch, 0.01)


@pytest.fixture
def name(mongod):
    return SrvName(mongod.port)


def with_database(name, database):
    return name.uri.replace("/?", f"/{database}?")


@pytest.mark.parametrize("kind", ["client", "plain_client"])
@pytest.mark.parametrize("write", WRITES)
async def test_first_write_of_a_second_client_is_refused(service, api, name, log, kind, write):
    uri = with_database(name, service.db.name)
    service.app.client = api.client(uri)

    @service.once()
    async def handle(key):
        second = getattr(api, kind)(uri, log, connect=False)
        await done(WRITES[write](second.get_default_database()))

    with pytest.raises(TransactionUsageError, match="another client of the same cluster") as caught:
        await done(handle("k"))
    assert log.names() == []
    assert "unknown" not in str(getattr(caught.value, "__notes__", ""))


async def test_second_client_is_recognized_under_another_name(service, api, name):
    @service.once()
    async def handle(key):
        await done(api.plain_client(name.uri, connect=False)[service.db.name].c.insert_one({}))

    with pytest.raises(TransactionUsageError, match="another client of the same cluster"):
        await done(handle("k"))
    assert service.stored() == []


@pytest.mark.parametrize("read", READS)
async def test_first_read_of_a_second_client_gets_through(service, api, name, read):
    uri = with_database(name, service.db.name)
    service.app.client = api.client(uri)
    service.plain_db.c.insert_one({"ok": 1})

    @service.once()
    async def handle(key):
        second = api.plain_client(uri, connect=False)
        return (await done(READS[read](second.get_default_database())))["ok"]

    assert await done(handle("k")) == 1


@pytest.mark.parametrize("write", ["update_one", "unacknowledged bulk"])
async def test_client_of_another_cluster_may_write(service, api, standalone, log, write):
    other = api.plain_client(SrvName(standalone.port).uri, log, connect=False)

    @service.once()
    async def handle(key):
        await done(WRITES[write](other[service.db.name]))

    await done(handle("k"))
    assert log.sends("insert", "update") == 1


@pytest.mark.parametrize("outage", OUTAGES)
async def test_dns_outage_in_a_handler_is_not_its_failure(service, api, standalone, outage):
    name = SrvName(standalone.port)
    other = api.client(name.uri, connect=False)

    async def give_up(failure):
        await service.insert("failed")

    @service.once(on_failure=api.function(give_up))
    async def handle(key):
        await done(other[service.db.name].rates.find_one())
        await service.insert("done")

    with name.failing(OUTAGES[outage](), times=2):
        await done(handle("k"))
    assert (name.failed_lookups, service.stored()) == (2, ["done"])


async def test_first_call_waits_for_the_name_of_the_apps_own_client(service, api, name):
    service.app.client = api.client(with_database(name, service.db.name), connect=False)

    @service.once()
    async def handle(key):
        await done(service.app.client.get_default_database().c.insert_one({"_id": key}))

    with name.failing(times=3):
        await done(handle("k"))
    assert (name.failed_lookups, service.stored()) == (3, ["k"])


async def test_name_that_does_not_exist_is_an_error_at_once(service, api):
    @service.once()
    async def handle(key):
        await done(api.client(SrvName().uri).db.c.find_one())

    with pytest.raises(ConfigurationError, match="does not exist"):
        await done(handle("k"))
    assert service.runs == 1


def test_dns_outage_makes_no_dead_letter(shop, standalone):
    name = SrvName(standalone.port)
    app = shop.app()

    @app.topic(shop.name, dead_letters=shop.dead)
    def handle(message):
        saferetry.MongoClient(name.uri).close()
        app.client[shop.db.name].effects.insert_one({"value": "good"})

    shop.produce(["good"])
    with name.failing(times=12):
        shop.consume(app)
    assert (name.failed_lookups, shop.effects) == (12, ["good"])


def test_worker_starts_during_a_dns_outage(shop, name, api, monkeypatch):
    app = saferetry.App(shop.name, database=shop.db.name)

    @app.topic(shop.name)
    @api.function
    async def handle(message):
        await done(app.client[shop.db.name].effects.insert_one({"value": "good"}))

    monkeypatch.setattr("saferetry._tools.cli.options._resolve", lambda _reference: app)
    shop.produce(["good"])
    with name.failing(times=6):
        load_app("service:app", name.uri)
        shop._clients.append(app.client)
        shop.consume(app)
    assert (name.failed_lookups, shop.effects) == (6, ["good"])


def test_worker_ends_if_its_name_does_not_exist(shop):
    app = shop.app(SrvName().uri + "&connect=false")
    shop.add_insert_handler(app)
    shop.produce(["good"])
    with pytest.raises(ConfigurationError, match="does not exist"):
        shop.consume(app)
