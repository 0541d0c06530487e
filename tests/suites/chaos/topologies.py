"""The deployments of MongoDB on which the consumer's chaos run takes place, and their faults."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from pymongo import MongoClient

from tests.suites.chaos import faults, outbox_faults
from tests.suites.chaos.harness import Fault
from tests.suites.chaos.traffic import PARTITIONS
from tests.support.replica_set import ReplicaSet
from tests.support.sharded import ShardedCluster

# The workers' URI, a plain client, and a function that prepares a workload's database and returns
# the faults. A short run takes only the first of them.
_Topology = Iterator[tuple[str, MongoClient[Any], Callable[[str], list[Fault]]]]


@contextmanager
def _replica_set() -> _Topology:
    with (
        ReplicaSet(proxied=False, secured=True) as servers,
        MongoClient[Any](servers.admin_uri, w="majority") as client,
    ):

        def prepare(name: str) -> list[Fault]:
            servers.allow(name)
            outages = [
                partial(faults.kill_primary, servers),
                partial(faults.restart_all_members, servers, cleanly=False),
                partial(faults.restart_all_members, servers, cleanly=True),
            ]
            return [
                partial(faults.under_calls, each, servers.uri, client[name]) for each in outages
            ]

        yield servers.uri, client, prepare


@contextmanager
def _sharded_cluster() -> _Topology:
    with ShardedCluster() as cluster:

        def prepare(name: str) -> list[Fault]:
            shard_effects(cluster, name)
            for collection in ("saferetry_records", "saferetry_progress"):
                _shard_by_hash(cluster, f"{name}.{collection}")
            return sharded_faults(cluster)

        yield root_uri(cluster), cluster.admin, prepare


TOPOLOGIES = {"replica-set": _replica_set, "sharded": _sharded_cluster}


def root_uri(cluster: ShardedCluster) -> str:
    """Return the URI of both mongos, with a login."""
    return cluster.uri().replace("//", "//{username}:{password}@".format(**cluster.root_login))


def shard_effects(cluster: ShardedCluster, name: str) -> None:
    """Let half the partitions of a workload write to each shard."""
    cluster.shard_collection(f"{name}.counters", "_id", split_at=PARTITIONS // 2)
    cluster.shard_collection(f"{name}.effects", "partition", split_at=PARTITIONS // 2)


def sharded_faults(cluster: ShardedCluster) -> list[Fault]:
    """Return a crash of each shard, and of a mongos."""
    crashes = [partial(outbox_faults.crash_shard, cluster, name) for name in cluster.shards]
    return [*crashes, partial(outbox_faults.kill_router, cluster)]


def _shard_by_hash(cluster: ShardedCluster, namespace: str) -> None:
    """Shard an empty collection as the manual does, which gives each shard a chunk."""
    cluster.admin.admin.command("shardCollection", namespace, key={"_id": "hashed"})
    cluster.disable_balancing(namespace)
    config = cluster.admin.config
    chunks = {"uuid": config.collections.find_one(namespace)["uuid"]}
    assert len(config.chunks.distinct("shard", chunks)) == len(cluster.shards)
