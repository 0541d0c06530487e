"""One sharded cluster for this directory, and the usual fixtures redirected to its first mongos."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.conftest import RawClient
from tests.support import Proxy, random_name
from tests.support.driving import Api, api, short_heartbeats
from tests.support.service import Service, as_separate_processes, replay_disabled
from tests.support.sharded import ShardedCluster

__all__ = ["api", "as_separate_processes", "replay_disabled", "short_heartbeats"]


@pytest.hookimpl(tryfirst=True)  # before xdist reads the marks
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run this directory in one xdist worker, so that only one cluster is started."""
    for item in items:
        if item.path.is_relative_to(Path(__file__).parent):
            item.add_marker(pytest.mark.xdist_group("sharded"))


@pytest.fixture(scope="package")
def cluster() -> Iterator[ShardedCluster]:
    """The cluster. A test that kills one of its servers must restart it."""
    with ShardedCluster() as servers:
        yield servers


@pytest.fixture(scope="package")
def admin(cluster: ShardedCluster) -> RawClient:
    """A plain PyMongo client of the first mongos, with the `root` role."""
    return cluster.admin


@pytest.fixture
def login(cluster: ShardedCluster) -> dict[str, str]:
    """The client options of a user with only `readWrite` on `database_name`."""
    return cluster.create_database(random_name("test"))


@pytest.fixture
def database_name(login: dict[str, str]) -> str:
    """A new database on shard "a". It is not dropped, which would wait for open transactions."""
    return login["username"]


@pytest.fixture
def shard(cluster: ShardedCluster, database_name: str) -> Callable[..., None]:
    """A function that shards a new collection: `k` below 100 on shard "a", the rest on "b"."""

    def shard_collection(name: str = "c", **options: Any) -> None:
        cluster.shard_collection(f"{database_name}.{name}", **options)

    return shard_collection


@pytest.fixture
def proxy(cluster: ShardedCluster, open_proxies: ExitStack) -> Callable[..., Proxy]:
    """A factory of running proxies to the mongos with the index `router`, closed after the test."""

    def start(*args: Any, router: int = 0, **kwargs: Any) -> Proxy:
        return open_proxies.enter_context(Proxy(cluster.routers[router].port, *args, **kwargs))

    return start


@pytest.fixture(scope="package")
def load_balanced_uri(cluster: ShardedCluster) -> Iterator[str]:
    """The URI of a load balancer in front of the first mongos, without credentials."""
    with cluster.routers[0].load_balancer() as balancer:
        yield f"mongodb://127.0.0.1:{balancer.port}/?loadBalanced=true"


@pytest.fixture
def service(
    api: Api,
    proxy: Callable[..., Proxy],
    admin: RawClient,
    database_name: str,
    login: dict[str, str],
) -> Service:
    """A sync or async service that reaches the first mongos through a proxy, as `login`."""
    return Service(api, proxy(), admin, database_name, **login)
