"""The servers that a campaign runs on, and the disruptions that each topology can suffer."""

from __future__ import annotations

import random
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from itertools import cycle
from pathlib import Path
from typing import NamedTuple, Protocol

import pymongo
from pymongo import MongoClient, WriteConcern
from pymongo.errors import PyMongoError

from tests.suites.campaign import cold_worker
from tests.suites.campaign.jobs import Variant
from tests.suites.campaign.network import FaultProxy
from tests.support import eventually
from tests.support.replica_set import ReplicaSet
from tests.support.sharded import ShardedCluster

_OUTAGE_INTERVAL = 25.0  # seconds between the end of an outage and the next one
_MIGRATION_INTERVAL = 3.0  # seconds
_MIGRATION_TIMEOUT = 10.0  # seconds
_REPLICATION_LAG = 3.0  # seconds; several of the workers' socket timeouts
_ROLLBACK_TIMEOUT = 60.0  # seconds
_DATABASES = (*map(str, Variant), cold_worker.DATABASE)  # the workers have `readWrite` on these
# Hashed shard keys by collection. The others stay unsharded, and some are created by a handler.
_SHARD_KEYS = {
    "calls": "case",
    "lines": "case",
    "orders": "case",
    "unique": "_id",
    "saferetry_records": "_id",
}


class Disruption(NamedTuple):
    """An action that is repeated while the workers run, with a pause in seconds between runs."""

    action: Callable[[], None]
    interval: float


class Deployment(Protocol):
    """Running servers that require a login, behind fault-injecting proxies.

    Attributes:
        name: Describes the topology in the summary.
        uri: The workers' connection string, which leads through the proxies.
        proxies: Those proxies.
        client: A plain PyMongo client with all privileges.
        data_servers: Such a client for each replica set that stores data.
        disruptions: They run concurrently, and each leaves all servers running.
        mongos_replaced_at: The `time.time` at which each crashed mongos last came back, by port.
    """

    name: str
    uri: str
    proxies: Sequence[FaultProxy]
    client: MongoClient
    data_servers: Sequence[MongoClient]
    disruptions: Sequence[Disruption]
    mongos_replaced_at: dict[int, float]

    def direct_uri(self) -> str:
        """Return a connection string that bypasses the proxies."""

    def distribute_collections(self) -> None:
        """Lay out the empty database of the saferetry workers."""

    def restart_all(self, *, cleanly: bool) -> None:
        """End all servers with SIGTERM or SIGKILL, and start them again."""


class ReplicaSetDeployment(Deployment):
    """A replica set. With several members, its primary is rolled back, stepped down and killed.

    Args:
        stack: Stops the servers.
        folder: See `FaultProxy`.
        fault_counts: Incremented for each fault that was observed.
        nodes: The number of members.
        before_rollback: Called while the primary still has the writes that it is about to lose.
    """

    def __init__(
        self,
        stack: ExitStack,
        folder: Path,
        fault_counts: Counter[str],
        nodes: int,
        before_rollback: Callable[[], None],
    ) -> None:
        self._fault_counts = fault_counts
        self._before_rollback = before_rollback
        self._servers = ReplicaSet(nodes, secured=True)
        # Replace the default proxies before the replica set starts them.
        self._servers._proxies = {
            member.port: FaultProxy(member.port, folder, fault_counts)
            for member in self._servers.members
        }
        stack.enter_context(self._servers)
        self._outages = cycle((self._roll_back, self._step_down, self._roll_back, self._crash))

        self.name = f"nodes: {nodes}"
        self.uri = self._servers.uri
        self.proxies = list(self._servers._proxies.values())
        self.client = stack.enter_context(MongoClient(self._servers.admin_uri, w="majority"))
        self.data_servers = [self.client]
        self.disruptions = [Disruption(self._fail_over, _OUTAGE_INTERVAL)] if nodes > 1 else []
        self.mongos_replaced_at = {}
        self._servers.allow(*_DATABASES)

    def direct_uri(self) -> str:
        return self._servers.direct_uri(self._servers.primary())

    def distribute_collections(self) -> None:
        """Do nothing: a replica set has one place for them."""

    def restart_all(self, *, cleanly: bool) -> None:
        self._servers.restart_all(cleanly=cleanly)

    def _fail_over(self) -> None:
        # On a busy machine, an unplanned election or a lagging secondary can get in the way.
        with suppress(PyMongoError):
            next(self._outages)()
        self._servers.primary(whole=True)

    def _step_down(self) -> None:
        self._servers.step_down()
        self._fault_counts["step-downs"] += 1

    def _crash(self) -> None:
        primary = self._servers.primary()
        primary.kill()
        self._fault_counts["primaries killed"] += 1
        self._servers.primary()  # waits for the election
        primary.restart()

    def _roll_back(self) -> None:
        """Let the primary get ahead of the secondaries, replace it, and see it undo its writes."""
        primary = self._servers.primary(whole=True)
        with self._servers.direct(primary) as client, ExitStack() as stack:
            # A journaled write survives the crash, so only a rollback can remove it.
            markers = client.campaign.get_collection(
                "markers", write_concern=WriteConcern(1, j=True)
            )
            with self._servers.stall_replication():
                time.sleep(_REPLICATION_LAG)
                self._before_rollback()
                marker = markers.insert_one({}).inserted_id
                primary.kill()
                stack.callback(primary.restart)
            self._servers.primary()  # waits for the election

        def is_rolled_back() -> bool:
            with suppress(PyMongoError), self._servers.direct(primary) as client:
                return client.campaign.markers.find_one(marker) is None
            return False

        # The old primary keeps its writes in the rare event that it is elected again at once.
        self.client.campaign.markers.insert_one({})
        if self.client.campaign.markers.find_one(marker) is None:
            eventually(is_rolled_back, _ROLLBACK_TIMEOUT)
            self._fault_counts["rollbacks"] += 1


class ShardedDeployment(Deployment):
    """A sharded cluster whose chunks move while its mongos and shard primaries are killed in turn.

    `seed` determines which chunks move. See `ReplicaSetDeployment` for the other arguments.
    """

    def __init__(
        self, stack: ExitStack, folder: Path, fault_counts: Counter[str], seed: int
    ) -> None:
        self._fault_counts = fault_counts
        self._rng = random.Random(f"{seed}/chunks")
        self._cluster = stack.enter_context(ShardedCluster())
        routers = self._cluster.routers
        shards = self._cluster.shards
        self._victims = cycle((routers[0], shards["b"], routers[1], shards["a"]))
        self.proxies = [
            stack.enter_context(FaultProxy(mongos.port, folder, fault_counts, is_mongos=True))
            for mongos in routers
        ]
        hosts = ",".join(f"127.0.0.1:{proxy.port}" for proxy in self.proxies)

        self.name = "sharded"
        self.uri = _as_worker(f"mongodb://{hosts}/")
        self.client = stack.enter_context(
            MongoClient(self._cluster.uri(), w="majority", **self._cluster.root_login)
        )
        self.data_servers = list(self._cluster.shard_admins.values())
        self.disruptions = [
            Disruption(self._crash, _OUTAGE_INTERVAL),
            Disruption(self._move_chunk, _MIGRATION_INTERVAL),
        ]
        self.mongos_replaced_at = {}
        _create_worker_user(self.client)

    def direct_uri(self) -> str:
        return _as_worker(self._cluster.uri(router=0))

    def distribute_collections(self) -> None:
        for collection, key in _SHARD_KEYS.items():
            namespace = f"{Variant.SAFERETRY}.{collection}"
            self.client.admin.command("shardCollection", namespace, key={key: "hashed"})
            self._cluster.disable_balancing(namespace)

    def restart_all(self, *, cleanly: bool) -> None:
        self._cluster.restart_all(cleanly=cleanly)

    def _crash(self) -> None:
        server = next(self._victims)
        server.restart()
        if server in self._cluster.routers:
            self.mongos_replaced_at[server.port] = time.time()
            self._fault_counts["mongos killed"] += 1
        else:
            self._fault_counts["shard primaries killed"] += 1

    def _move_chunk(self) -> None:
        """Move a random chunk to the other shard. Outages and open transactions can prevent it."""
        namespace = f"{Variant.SAFERETRY}.{self._rng.choice(list(_SHARD_KEYS))}"
        config = self.client.config
        with suppress(PyMongoError), pymongo.timeout(_MIGRATION_TIMEOUT):
            uuid = config.collections.find_one(namespace)["uuid"]
            chunk = self._rng.choice(config.chunks.find({"uuid": uuid}).to_list())
            (target,) = self._cluster.shards.keys() - {chunk["shard"]}
            bounds = [chunk["min"], chunk["max"]]
            self.client.admin.command("moveChunk", namespace, bounds=bounds, to=target)
            self._fault_counts["chunks moved"] += 1


def _create_worker_user(client: MongoClient) -> None:
    roles = [{"role": "readWrite", "db": name} for name in _DATABASES]
    client.admin.command("createUser", "worker", pwd="worker", roles=roles)


def _as_worker(uri: str) -> str:
    return uri.replace("://", "://worker:worker@")
