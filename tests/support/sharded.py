"""A disposable sharded cluster on loopback: a config server, two shards and two mongos."""

from __future__ import annotations

import secrets
from collections.abc import Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack
from itertools import chain
from operator import methodcaller
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Self

from bson import MaxKey, MinKey
from pymongo import MongoClient, WriteConcern

from saferetry._tools.lab.binaries import (
    DEFAULT_SERIES,
    find_mongod,
    library_environment,
    pinned_mongod,
)
from saferetry._tools.lab.ports import reserve_port
from tests.support.failpoints import Client
from tests.support.mongod import PROMPT_SHUTDOWN, Mongod
from tests.support.process import Process
from tests.support.proxy import Proxy
from tests.support.rollback import RollbackSet

_SHARDS = ("a", "b")
_STARTUP_TIMEOUT = 60.0  # seconds
# The load balancer port of mongos expects each connection to start with a PROXY protocol header.
_PROXY_HEADER = b"PROXY TCP4 127.0.0.1 127.0.0.1 1 1\r\n"


class Mongos:
    """A context manager that runs a mongos on 127.0.0.1. Its ports survive a restart."""

    def __init__(self, binary: Path, config_server: str, key_file: Path, *extra_args: str) -> None:
        self.port = reserve_port()
        self._load_balancer_port = reserve_port()
        command = [str(binary), "--configdb", config_server, "--keyFile", str(key_file)]
        command += [
            "--bind_ip",
            "127.0.0.1",
            "--port",
            str(self.port),
            "--nounixsocket",
            *extra_args,
        ]
        for parameter in (
            "enableTestCommands=1",
            "mongosShutdownTimeoutMillisForSignaledShutdown=500",  # see `PROMPT_SHUTDOWN`
            "diagnosticDataCollectionEnabled=false",
            f"loadBalancerPort={self._load_balancer_port}",
        ):
            command += ["--setParameter", parameter]
        log = key_file.with_name(f"mongos-{self.port}.log")
        self._process = Process(command, log, library_environment(binary))

    def __enter__(self) -> Self:
        try:
            self.restart()
        except BaseException:
            self.kill()
            raise
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.kill()

    def kill(self) -> None:
        """Send SIGKILL to simulate a crash."""
        self._process.kill()

    def stop(self) -> None:
        """Send SIGTERM, and wait for the exit."""
        self._process.terminate(_STARTUP_TIMEOUT)

    def restart(self) -> None:
        """Kill the process if it is running, start it, and wait until it accepts connections."""
        self.kill()
        self._process.start()
        self._process.wait_for_port(self.port, _STARTUP_TIMEOUT)

    def load_balancer(self) -> Proxy:
        """Return a proxy, not yet started, for clients that set `loadBalanced=true`."""
        return Proxy(self._load_balancer_port, preamble=_PROXY_HEADER)


class ShardedCluster:
    """A context manager that runs a cluster with authentication and test commands.

    The balancer is off. If the selected mongod has no mongos in its directory, the pinned release
    is used instead.

    Args:
        replicated: The names of the shards that have three members. The others have one.
        parameters: Server parameters for every mongod.
        requires_login: Whether mongos refuses clients that do not authenticate.

    Attributes:
        routers: The two mongos.
        shards: Those of the shards "a" and "b" that have one member.
        shard_sets: Those that have three members, and so can lag and roll back.
        admin: A plain PyMongo client of the first mongos, with the `root` role.
        router_admins: Such a client for each mongos.
        shard_admins: Such a client for each shard's primary. `failCommand` on a shard affects
            commands from mongos only with `failInternalCommands`.
        root_login: The client options that authenticate those clients.

    Example:
        with ShardedCluster() as cluster:
            login = cluster.create_database("shop")
            cluster.shard_collection("shop.orders")
            client = MongoClient(cluster.uri("shop"), **login)
    """

    def __init__(
        self,
        replicated: Collection[str] = (),
        parameters: Mapping[str, object] | None = None,
        *,
        requires_login: bool = True,
    ) -> None:
        self._mongos_args = [] if requires_login else ["--transitionToAuth"]
        self._replicated = replicated
        self._parameters = {"orphanCleanupDelaySecs": 0, **PROMPT_SHUTDOWN, **(parameters or {})}

    def __enter__(self) -> Self:
        self._stack = ExitStack()
        self.root_login = _login("root")
        try:
            self._start()
        except BaseException:
            self._stack.close()
            raise
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._stack.close()

    def uri(self, database: str = "", *, router: int | None = None) -> str:
        """Return the URI of one or both mongos, without credentials. Append options with `&`."""
        routers = self.routers if router is None else [self.routers[router]]
        hosts = ",".join(f"127.0.0.1:{mongos.port}" for mongos in routers)
        return f"mongodb://{hosts}/{database}?authSource=admin"

    def create_database(self, name: str, primary_shard: str = "a") -> dict[str, str]:
        """Create a database, and return the client options of a user with only `readWrite` on it.

        Unsharded collections are stored on `primary_shard`.
        """
        self.admin.admin.command("enableSharding", name, primaryShard=primary_shard)
        login = _login(name)
        _create_user(self.admin, login, {"role": "readWrite", "db": name})
        return login

    def shard_collection(self, namespace: str, key: str = "k", split_at: Any = 100) -> None:
        """Create a collection with the keys below `split_at` on shard "a" and the others on "b"."""
        command = self.admin.admin.command
        # Zones place the chunks of an empty collection without a slow migration.
        for zone, low, high in (("a", MinKey(), split_at), ("b", split_at, MaxKey())):
            command("updateZoneKeyRange", namespace, min={key: low}, max={key: high}, zone=zone)
        command("shardCollection", namespace, key={key: 1})
        self.disable_balancing(namespace)

    def disable_balancing(self, namespace: str) -> None:
        """Do what `sh.disableBalancing` does. `readWrite` cannot see that the balancer is off."""
        config = self.admin.get_database("config", write_concern=WriteConcern("majority"))
        config.collections.update_one({"_id": namespace}, {"$set": {"noBalance": True}})

    def restart_all(self, *, cleanly: bool) -> None:
        """End all servers with SIGTERM or SIGKILL, and start them. Each shard has one member."""
        assert not self.shard_sets
        # A clean stop takes the manual's order, because a server waits for those that it needs.
        tiers = [self.routers, list(self.shards.values()), [self._config]]
        with ThreadPoolExecutor() as pool:
            for tier in tiers:
                list(pool.map(methodcaller("stop" if cleanly else "kill"), tier))
            list(pool.map(methodcaller("restart"), chain(*tiers)))

    def _start(self) -> None:
        binary = find_mongod().resolve()
        if not binary.with_name("mongos").exists():
            binary = pinned_mongod(DEFAULT_SERIES)
        directory = self._stack.enter_context(TemporaryDirectory(prefix="saferetry-cluster-"))
        key_file = Path(directory) / "key"
        key_file.touch(mode=0o600)
        key_file.write_text(secrets.token_hex())

        def replica_set(name: str, role: str) -> Mongod:
            return Mongod(
                replica_set=name,
                parameters=self._parameters,
                extra_args=[role, "--keyFile", str(key_file)],
                binary=binary,
                flushes_often=False,  # so that a crash loses what is not yet in the journal
            )

        config = self._config = replica_set("configuration", "--configsvr")
        self.shards = {
            name: replica_set(name, "--shardsvr")
            for name in _SHARDS
            if name not in self._replicated
        }
        self.shard_sets = {
            name: RollbackSet(
                name=name,
                parameters=self._parameters,
                extra_args=["--shardsvr"],
                binary=binary,
                key_file=key_file,
            )
            for name in self._replicated
        }
        self._enter_concurrently([config, *self.shards.values(), *self.shard_sets.values()])
        address = f"configuration/127.0.0.1:{config.port}"
        mongos = binary.with_name("mongos")
        self.routers = [Mongos(mongos, address, key_file, *self._mongos_args) for _ in range(2)]
        self._enter_concurrently(self.routers)

        # The localhost exception allows a first user for the cluster, and one on each shard.
        for server in (self.routers[0], *self.shards.values()):
            with MongoClient("127.0.0.1", server.port, directConnection=True) as client:
                _create_user(client, self.root_login, "root")
        self.router_admins = [self._connect(mongos.port) for mongos in self.routers]
        self.shard_admins = {name: self._connect(shard.port) for name, shard in self.shards.items()}
        hosts = {name: f"127.0.0.1:{shard.port}" for name, shard in self.shards.items()}
        for name, members in self.shard_sets.items():
            _create_user(members.admin, self.root_login, "root")
            client = MongoClient(members.uri, **self.root_login)
            self.shard_admins[name] = self._stack.enter_context(client)
            hosts[name] = members.hosts
        self.admin = self.router_admins[0]
        for name in _SHARDS:
            self.admin.admin.command("addShard", f"{name}/{hosts[name]}", name=name)
            self.admin.admin.command("addShardToZone", name, zone=name)
        self.admin.admin.command("balancerStop")

    def _enter_concurrently(self, servers: Iterable[AbstractContextManager[object]]) -> None:
        with ThreadPoolExecutor() as pool:
            list(pool.map(self._stack.enter_context, servers))

    def _connect(self, port: int) -> Client:
        client = MongoClient("127.0.0.1", port, directConnection=True, **self.root_login)
        return self._stack.enter_context(client)


def _login(username: str) -> dict[str, str]:
    return {"username": username, "password": secrets.token_hex(8), "authSource": "admin"}


def _create_user(client: Client, login: dict[str, str], role: object) -> None:
    client.admin.command("createUser", login["username"], pwd=login["password"], roles=[role])
