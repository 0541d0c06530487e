"""Handlers refuse a release whose balancer can make the cluster keep half of a transaction.

Each test expects the refusal on such a release only. CI runs the async twins on one.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext

import pytest
from bson import MaxKey, MinKey
from pymongo.server_api import ServerApi

from saferetry.errors import ConfigurationError
from tests.support import eventually
from tests.support.driving import done
from tests.support.encryption import auto_encryption


@pytest.fixture
def is_unsafe(admin):
    return [8, 3, 0] <= admin.server_info()["versionArray"][:3] <= [8, 3, 7]


@pytest.fixture
def refused_if_unsafe(is_unsafe, database_name):
    remedies = rf'sh\.disableBalancing\("{database_name}\.counters"\).* or use MongoDB 8\.0'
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


async def test_only_the_first_call_asks_and_other_databases_do_not_count(service, handle, cluster):
    other = f"{service.db.name}_other"
    cluster.create_database(other)
    cluster.admin.admin.command("shardCollection", f"{other}.counters", key={"_id": 1})
    service.plain_db.create_collection("c")
    for key in range(3):
        await done(handle(key))
    assert service.stored() == [0, 1, 2]
    assert service.log.sends("buildInfo") == 1


async def test_a_time_series_does_not_count(service, handle, admin, database_name):
    options = {"key": {"meter": 1}, "timeseries": {"timeField": "at", "metaField": "meter"}}
    admin.admin.command("shardCollection", f"{database_name}.readings", **options)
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
    roles = [{"role": "read", "db": "config"}]
    admin.admin.command("grantRolesToUser", login["username"], roles=roles)
    with running_balancer(admin), refused_if_unsafe:
        await done(handle(1))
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
