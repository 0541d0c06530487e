"""A replica set, and a cluster whose shard "b" has three members, that roll back on demand."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.suites.rollback.site import Site
from tests.support import Proxy, random_name
from tests.support.driving import api, short_heartbeats
from tests.support.rollback import RollbackSet
from tests.support.sharded import ShardedCluster

__all__ = ["api", "short_heartbeats"]


@pytest.hookimpl(tryfirst=True)  # before xdist reads the marks
def pytest_collection_modifyitems(items):
    """Run this directory in one xdist worker, so that its servers are started once."""
    for item in items:
        if item.path.is_relative_to(Path(__file__).parent) and "site" in item.fixturenames:
            item.add_marker(pytest.mark.xdist_group("rollback"))
            item.add_marker("server")


@pytest.fixture(scope="package")
def replica_set():
    with RollbackSet() as servers:
        yield servers


@pytest.fixture(scope="package")
def lagging_cluster():
    # A primary mirrors 1% of its queries to the secondaries. On MongoDB 6.0, the first of those can
    # make it lock the whole database, which stalls every call behind a test's open transaction.
    parameters = {"mirrorReads": "{samplingRate: 0}"}
    with ShardedCluster(replicated=["b"], parameters=parameters) as cluster:
        yield cluster


@pytest.fixture(params=["replica set", "mongos"])
def site(request, api, open_proxies):
    """A new database. With "mongos", saferetry's collections are on the shard that never lags."""
    name = random_name("test")
    if request.param == "replica set":
        servers = request.getfixturevalue("replica_set")
        site = Site(api, servers, servers.uri, name, {})
    else:
        cluster = request.getfixturevalue("lagging_cluster")
        if request.param == "mongos":
            login = cluster.create_database(name)
            cluster.shard_collection(f"{name}.orders", key="_id")
        else:
            login = cluster.create_database(name, primary_shard="b")
        proxy = open_proxies.enter_context(Proxy(cluster.routers[0].port))
        site = Site(api, cluster.shard_sets["b"], proxy.uri(), name, login, proxy)
    with site:
        yield site
