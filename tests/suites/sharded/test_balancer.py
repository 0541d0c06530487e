"""Handlers refuse a release whose balancer can make the cluster keep half of a transaction.

Each test expects the refusal on MongoDB 8 only. CI runs the sync tests on 8.0, and their async
twins on 8.3. `rollback/test_migrations.py` shows the server's fault.
"""

import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext

import pytest
from bson import MaxKey, MinKey
from pymongo.server_api import ServerApi

from saferetry import App
from saferetry._tools.cli.doctor import examine
from saferetry.errors import ConfigurationError
from tests.support import PATIENCE, eventually, random_name
from tests.support.broker import Broker
from tests.support.driving import done
from tests.support.encryption import auto_encryption
from tests.support.manual import ROOT
from tests.support.service import sync_only
from tests.support.shop import FAST_JOIN_SETTINGS

OPERATIONS = (ROOT / "docs/operations.md").read_text(encoding="utf-8")


@pytest.fixture
def is_unsafe(admin):
    return admin.server_info()["versionArray"][0] == 8


@pytest.fixture
def refused_if_unsafe(is_unsafe, database_name):
    remedies = (
        rf'sh\.disableBalancing\("{database_name}\.counters"\).*SAFERETRY_ALLOW_BALANCING=true'
    )
    return pytest.raises(ConfigurationError, match=remedies) if is_unsafe else nullcontext()


@pytest.fixture
def counters(admin, database_name):
    """The name of a sharded collection that may be balanced."""
    namespace = f"{database_name}.counters"
    admin.admin.command("shardCollection", namespace, key={"_id": 1})
    return namespace


@pytest.fixture
def handle(service):
    @service.once()
    async def insert(key):
        await service.insert(key)

    return insert


@pytest.fixture
def without_cluster_catalog(monkeypatch):
    """Treat the server as one of 8.0.0 to 8.0.9, which lack `$listClusterCatalog`."""
    monkeypatch.setattr(
        "saferetry._handlers.idempotency.balancer._FIRST_WITH_CLUSTER_CATALOG", (9,)
    )


def let_read_config(admin, login):
    roles = [{"role": "read", "db": "config"}]
    admin.admin.command("grantRolesToUser", login["username"], roles=roles)


def shard_in_another_database(cluster, service):
    other = f"{service.db.name}_other"
    cluster.create_database(other)
    cluster.admin.admin.command("shardCollection", f"{other}.counters", key={"_id": 1})


def shard_time_series(admin, service):
    options = {"key": {"meter": 1}, "timeseries": {"timeField": "at", "metaField": "meter"}}
    admin.admin.command("shardCollection", f"{service.db.name}.readings", **options)


@contextmanager
def running_balancer(admin):
    admin.admin.command("balancerStart")
    try:
        yield
    finally:
        admin.admin.command("balancerStop")


@contextmanager
def resharding(cluster, namespace):
    """Start to reshard a collection, which takes five minutes, and abort that on exit."""
    admin = cluster.admin
    only_chunk = {"recipientShardId": "a", "min": {"k": MinKey()}, "max": {"k": MaxKey()}}
    options = {"key": {"k": 1}, "_presetReshardedChunks": [only_chunk]}  # needs no sample of data
    database = admin[namespace.partition(".")[0]]
    with ThreadPoolExecutor(1) as pool:
        pool.submit(admin.admin.command, "reshardCollection", namespace, **options)
        eventually(lambda: "system.resharding" in str(database.list_collection_names()))
        try:
            yield
        finally:
            admin.admin.command("abortReshardCollection", namespace)


async def test_a_balanced_collection_is_refused_until_its_balancing_is_disabled(
    service, handle, cluster, counters, is_unsafe, refused_if_unsafe
):
    with refused_if_unsafe:
        await done(handle(1))
    assert service.runs == (0 if is_unsafe else 1)

    cluster.disable_balancing(counters)
    await done(handle(1))
    assert service.stored() == [1]


class NarrowDatabase:
    """A wrapper that offers only collections, commands and aggregations."""

    def __init__(self, database):
        self.get_collection = database.get_collection
        self.command = database.command
        self.aggregate = database.aggregate

    def __getitem__(self, name):
        return self.get_collection(name)


@pytest.mark.parametrize("wrap", [None, NarrowDatabase])
@pytest.mark.parametrize("method", ["__getitem__", "get_database"])
async def test_the_check_follows_a_client_that_maps_database_names(
    service, cluster, counters, database_name, login, refused_if_unsafe, monkeypatch, method, wrap
):
    client = service.app.client
    look_up = getattr(type(client), method)
    tenant = random_name("tenant")
    if method == "get_database":  # the records then stay under the unmapped name
        roles = [{"role": "readWrite", "db": tenant}]
        cluster.admin.admin.command("grantRolesToUser", login["username"], roles=roles)

    def for_tenant(self, name, **options):
        if name != tenant:
            return look_up(self, name, **options)
        database = look_up(self, database_name, **options)
        return wrap(database) if wrap else database

    async def insert(key):
        await service.insert(key)

    monkeypatch.setattr(type(client), method, for_tenant)
    app = App(random_name("tenants"), client, database=tenant)
    handle = app.once(key="key")(service.api.function(insert))
    with refused_if_unsafe:
        await done(handle(1))

    cluster.disable_balancing(counters)
    await done(handle(1))
    assert service.stored() == [1]


@pytest.mark.usefixtures("counters")
async def test_a_user_can_accept_the_risk(service, handle, monkeypatch):
    monkeypatch.setenv("SAFERETRY_ALLOW_BALANCING", "true")
    service.connect()
    await done(handle(1))
    assert service.stored() == [1]
    assert service.log.sends("buildInfo") == 0


@pytest.mark.usefixtures("counters")
async def test_the_client_alone_is_not_refused_and_asks_nothing(service):
    await service.insert(1, "counters")
    assert service.stored(collection="counters") == [1]
    assert service.log.sends("buildInfo") == service.log.sends("aggregate") == 0


@sync_only
@pytest.mark.kafka
@pytest.mark.slow  # starts a broker
@pytest.mark.usefixtures("counters")
def test_a_worker_is_refused_before_its_first_message(service, is_unsafe, refused_if_unsafe):
    @service.app.topic("orders", dead_letters="orders.dead")
    def on_order(message):
        service.db.c.insert_one({"_id": message.offset()})

    with Broker(dedicated=True) as broker, ThreadPoolExecutor(1) as pool:
        broker.create_topic("orders", 1)
        broker.create_topic("orders.dead", 1)
        broker.produce_many("orders", [b"order"], partition=0)
        kafka = {"bootstrap.servers": broker.address, **FAST_JOIN_SETTINGS}
        run = pool.submit(service.app.run, kafka)
        try:
            eventually(lambda: run.done() or service.stored())
        finally:
            service.app.stop()
    with refused_if_unsafe:
        run.result()
    assert service.stored() == ([] if is_unsafe else [0])


async def test_only_the_first_call_asks_and_other_databases_do_not_count(service, handle, cluster):
    shard_in_another_database(cluster, service)
    service.plain_db.create_collection("c")
    for key in range(3):
        await done(handle(key))
    assert service.stored() == [0, 1, 2]
    assert service.log.sends("buildInfo") == 1


async def test_a_time_series_does_not_count(service, handle, admin):
    shard_time_series(admin, service)
    await done(handle(1))
    assert service.stored() == [1]


async def test_a_process_can_start_during_a_resharding(service, handle, cluster, counters):
    cluster.disable_balancing(counters)
    with resharding(cluster, counters):
        await done(handle(1))
    assert service.stored() == [1]


@pytest.mark.usefixtures("counters")
async def test_a_stopped_balancer_is_enough_for_a_user_who_can_see_it(
    service, handle, admin, login, refused_if_unsafe
):
    let_read_config(admin, login)
    with running_balancer(admin), refused_if_unsafe:
        await done(handle(1))
    await done(handle(1))
    assert service.stored() == [1]


@pytest.mark.slow  # starts and stops the balancer, and shards three collections
@pytest.mark.usefixtures("without_cluster_catalog")
async def test_an_early_release_is_checked_if_the_user_can_read_the_config_database(
    service, handle, cluster, admin, login, counters, refused_if_unsafe
):
    shard_in_another_database(cluster, service)
    shard_time_series(admin, service)
    let_read_config(admin, login)
    with running_balancer(admin):
        with refused_if_unsafe:
            await done(handle(1))
        cluster.disable_balancing(counters)
        await done(handle(1))
    assert service.stored() == [1]
    assert service.log.sends("aggregate") == 0


@pytest.mark.usefixtures("without_cluster_catalog", "counters")
async def test_an_early_release_is_not_refused_if_the_user_cannot_ask(service, handle):
    await done(handle(1))
    assert service.stored() == [1]


@pytest.mark.usefixtures("counters")
async def test_a_lost_reply_does_not_end_the_check(service, handle, proxy, refused_if_unsafe):
    service.proxy = proxy(command="buildInfo", times=1)
    service.connect()
    with refused_if_unsafe:
        await done(handle(1))
    assert service.proxy.hits == 1


@pytest.mark.usefixtures("counters")
@pytest.mark.parametrize("option", ["server_api", "auto_encryption_opts"])
async def test_a_client_that_cannot_ask_keeps_working(service, handle, database_name, option):
    options = {
        "server_api": ServerApi("1", strict=True),
        "auto_encryption_opts": auto_encryption(database_name),
    }
    service.client_options[option] = options[option]
    service.connect()
    await done(handle(1))
    assert service.stored() == [1]


def grant_actions(admin, login, actions):
    """Give the user a further role with these actions, by collection; "" is the whole database."""
    database, role = login["username"], random_name("role")
    privileges = [
        {"resource": {"db": database, "collection": collection}, "actions": granted}
        for collection, granted in actions.items()
    ]
    admin.admin.command("createRole", role, privileges=privileges, roles=[])
    admin.admin.command("grantRolesToUser", login["username"], roles=[role])


@pytest.fixture
def narrow_role(admin, login):
    """Leave the user only the manual's actions on saferetry's collections, and inserts into `c`."""
    admin.admin.command("updateUser", login["username"], roles=[])
    rows = re.findall(r"(?m)^\| `(saferetry_\w+)` \| (.*) \|$", OPERATIONS)
    actions = {name: re.findall(r"\w+", listed) for name, listed in rows}
    grant_actions(admin, login, {**actions, "c": ["insert"]})


def complete_the_manuals_role(admin, login):
    rows = re.findall(r"(?m)^\| The whole database.* \| `(\w+)`", OPERATIONS)
    if rows:
        grant_actions(admin, login, {"": rows})


@pytest.mark.usefixtures("narrow_role")
async def test_the_manuals_custom_role_is_enough_for_the_check(
    service, handle, cluster, admin, login, counters, is_unsafe, refused_if_unsafe
):
    complete_the_manuals_role(admin, login)
    with refused_if_unsafe:
        await done(handle(1))
    assert service.runs == (0 if is_unsafe else 1)

    cluster.disable_balancing(counters)
    await done(handle(1))
    assert service.stored() == [1]


@pytest.mark.usefixtures("narrow_role")
async def test_a_user_who_may_not_list_collections_is_refused_until_that_is_granted(
    service, handle, admin, login, database_name, is_unsafe
):
    remedy = f"grant .* listCollections on the database {database_name}"
    with pytest.raises(ConfigurationError, match=remedy) if is_unsafe else nullcontext():
        await done(handle(1))
    assert service.runs == (0 if is_unsafe else 1)

    grant_actions(admin, login, {"": ["listCollections"]})
    await done(handle(1))
    assert service.stored() == [1]


@pytest.mark.usefixtures("narrow_role", "counters")
@pytest.mark.parametrize("case", ["risk accepted", "strict API", "stopped balancer in sight"])
async def test_a_user_needs_no_list_of_collections_that_the_check_would_not_use(
    service, handle, admin, login, monkeypatch, case
):
    match case:
        case "risk accepted":
            monkeypatch.setenv("SAFERETRY_ALLOW_BALANCING", "true")
        case "strict API":
            service.client_options["server_api"] = ServerApi("1", strict=True)
        case _:
            let_read_config(admin, login)
    service.connect()
    await done(handle(1))
    assert service.stored() == [1]


@pytest.mark.usefixtures("narrow_role")
def test_the_doctor_asks_for_the_action_that_the_check_needs(
    cluster, admin, login, database_name, is_unsafe, monkeypatch
):
    monkeypatch.setattr("saferetry._tools.cli.doctor._TIMEOUT_SECONDS", PATIENCE)
    uri = cluster.uri(database_name, router=0)  # the other mongos would see the grant later
    uri = uri.replace("//", "//{username}:{password}@".format(**login))

    def rights():
        return next(finding for finding in examine(uri) if finding.topic == "rights")

    assert rights().found.endswith(": listCollections on the whole database") == is_unsafe
    with monkeypatch.context() as patch:
        patch.setenv("SAFERETRY_ALLOW_BALANCING", "true")
        assert not rights().is_wrong
    complete_the_manuals_role(admin, login)
    assert not rights().is_wrong
