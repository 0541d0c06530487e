"""The servers: a replica set, one with an arbiter, or a cluster of two three-member shards.

On the cluster, saferetry's collections are on shard "a" in the database `own_a`, on shard "b" in
`own_b`, and sharded in `own_spread`. The cases' unsharded collection is on shard "a".
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pymongo
from bson import Int64
from pymongo import MongoClient
from pymongo.errors import PyMongoError

from saferetry._tools.lab.ports import reserve_port
from tests.suites.campaign.rollbacks.plans import COLLECTIONS
from tests.suites.campaign.rollbacks.relay import running_relay
from tests.support.rollback import RollbackSet
from tests.support.sharded import ShardedCluster

TOPOLOGIES = ("replica-set", "arbiter", "sharded")
DATABASE = "shop"

_PRIMARY_SHARDS = {DATABASE: "a", "own_a": "a", "own_b": "b", "own_spread": "a"}
_SHARDED = (f"{DATABASE}.spread", "own_spread.saferetry_records", "own_spread.saferetry_progress")
_SPLIT_POINTS = (-(2**62), 2**62)  # of the hash, so that a migration leaves data on both shards
_MIGRATION_TIMEOUT = 20.0  # seconds
# A late copy can begin a transaction that nobody ends. Its locks would hold up many rounds.
_PARAMETERS = {"transactionLifetimeLimitSeconds": 6}


class Deployment:
    """Running servers.

    Args:
        stack: Stops the servers.
        topology: One of `TOPOLOGIES`.
        fault_counts: Incremented for each fault that was observed.
        seed: Determines which chunks move, and the faults of the relay.

    Attributes:
        relay: Leads to the servers that clients connect to.
        client: A plain PyMongo client with `w=majority`.
        may_migrate_during_lag: False for servers that can then tear a transaction, with any client.
    """

    def __init__(
        self, stack: ExitStack, topology: str, fault_counts: Counter[str], seed: int
    ) -> None:
        self._rng = random.Random(f"{seed}/chunks")
        self.is_sharded = topology == "sharded"
        self._fault_counts = fault_counts
        if self.is_sharded:
            # Each timeout costs a new connection, and a login would cost more than most cases.
            cluster = stack.enter_context(ShardedCluster("ab", _PARAMETERS, requires_login=False))
            self._replica_sets = cluster.shard_sets
            self.client = MongoClient(cluster.uri(), w="majority")
            servers = cluster.routers
        else:
            members = RollbackSet(arbiter=topology == "arbiter", parameters=_PARAMETERS)
            self._replica_sets = {members.name: stack.enter_context(members)}
            self.client = MongoClient(members.uri, w="majority")
            servers = members.members
        stack.enter_context(self.client)
        self.may_migrate_during_lag = self.client.server_info()["versionArray"][:2] <= [7, 0]
        self._relay_ports = {server.port: reserve_port() for server in servers}
        self.relay = stack.enter_context(running_relay(self._relay_ports, seed))
        if self.is_sharded:
            self._distribute_collections(cluster)
        for name in COLLECTIONS:
            self.client[DATABASE][name].create_index("alias")

    def uri(self, *, is_relayed: bool = False) -> str:
        """Return the connection string, which leads to the servers or to the relay."""
        ports = self._relay_ports.values() if is_relayed else self._relay_ports.keys()
        hosts = ",".join(f"127.0.0.1:{port}" for port in ports)
        if self.is_sharded:
            return f"mongodb://{hosts}/"
        [name] = self._replica_sets
        return f"mongodb://{hosts}/?replicaSet={name}"

    def on_each(self, shards: Iterable[str], action: Callable[[RollbackSet], object]) -> list:
        """Act on these shards at once, or else on the replica set, and return the results."""
        names = shards if self.is_sharded else self._replica_sets
        with ThreadPoolExecutor() as pool:
            return list(pool.map(action, [self._replica_sets[name] for name in names]))

    def catch_up(self) -> None:
        """End the lag of every replica set."""
        self.on_each(self._replica_sets, RollbackSet.catch_up)

    def move_chunk(self) -> None:
        """Move a random chunk off the shard that has more. Lag and rollbacks can prevent it."""
        namespace = self._rng.choice(_SHARDED)
        config = self.client.config
        with suppress(PyMongoError), pymongo.timeout(_MIGRATION_TIMEOUT):
            uuid = config.collections.find_one(namespace)["uuid"]
            chunks = config.chunks.find({"uuid": uuid}).to_list()
            self._rng.shuffle(chunks)
            ((source, _),) = Counter(chunk["shard"] for chunk in chunks).most_common(1)
            chunk = next(chunk for chunk in chunks if chunk["shard"] == source)
            bounds = [chunk["min"], chunk["max"]]
            target = "b" if source == "a" else "a"
            self.client.admin.command("moveChunk", namespace, bounds=bounds, to=target)
            self._fault_counts["chunks moved"] += 1

    def _distribute_collections(self, cluster: ShardedCluster) -> None:
        command = self.client.admin.command
        for database, shard in _PRIMARY_SHARDS.items():
            command("enableSharding", database, primaryShard=shard)
        for namespace in _SHARDED:
            command("shardCollection", namespace, key={"_id": "hashed"})
            cluster.disable_balancing(namespace)
            for point in _SPLIT_POINTS:
                command("split", namespace, middle={"_id": Int64(point)})
