"""A disposable replica set that lags, catches up and rolls back on demand."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Self

from pymongo import MongoClient
from pymongo.errors import PyMongoError

from tests.support import Mongod, Proxy, eventually
from tests.support.elections import step_down_briefly
from tests.support.failpoints import Client

# Only `roll_back` changes the primary, and its successor does not fetch the writes that it lacks.
_SETTINGS = {
    "electionTimeoutMillis": 24 * 60 * 60 * 1000,
    "heartbeatIntervalMillis": 200,
    "catchUpTimeoutMillis": 0,
    "catchUpTakeoverDelayMillis": -1,
    "chainingAllowed": False,
}
_PARAMETERS = {"createRollbackDataFiles": "false", "enableFlowControl": "false"}
_POLL_INTERVAL = 0.05  # seconds


class RollbackSet:
    """A context manager that runs three members on 127.0.0.1, which never hold an election unasked.

    The methods can be called any number of times, from one thread at a time. Each rollback moves
    the primary to another member.

    Args:
        arbiter: Whether the third member is an arbiter. The default write concern is then `w=1`.
        proxied: Whether clients and members reach each member through its own `Proxy`.
        name: The name of the replica set.
        parameters: Server parameters, as for `Mongod`.
        extra_args: Command line arguments, as for `Mongod`.
        binary: The mongod to run, as for `Mongod`.
        key_file: The key file, which turns authentication on. `admin` logs in as a member.

    Attributes:
        members: The members that hold data.
        proxies: The proxy of each of those members, if `proxied`.
        primary: The current primary.

    Example:
        with RollbackSet() as servers, MongoClient(servers.uri, w=1) as client:
            with servers.lagging():
                client.shop.orders.insert_one({})
                assert servers.roll_back()
    """

    def __init__(
        self,
        *,
        arbiter: bool = False,
        proxied: bool = False,
        name: str = "rs0",
        parameters: Mapping[str, object] | None = None,
        extra_args: Sequence[str] = (),
        binary: Path | None = None,
        key_file: Path | None = None,
    ) -> None:
        self.name = name
        self._login = {}
        if key_file:
            extra_args = [*extra_args, "--keyFile", str(key_file)]
            key = key_file.read_text()
            self._login = {"username": "__system", "password": key, "authSource": "local"}
        self._servers = [
            Mongod(
                replica_set=name,
                initiate=False,
                parameters={**_PARAMETERS, **(parameters or {})},
                extra_args=extra_args,
                binary=binary,
            )
            for _ in range(3)
        ]
        self.members = self._servers[:2] if arbiter else self._servers
        self.proxies = {member: Proxy(member.port) for member in self.members if proxied}
        self.primary = self.members[0]
        self._clients: dict[Mongod, Client] = {}

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            with ThreadPoolExecutor() as pool:
                list(pool.map(stack.enter_context, [*self._servers, *self.proxies.values()]))
            for member in self.members:
                client = MongoClient(
                    "127.0.0.1",
                    member.port,
                    directConnection=True,
                    appName=self.name,
                    **self._login,
                )
                self._clients[member] = stack.enter_context(client)
            self._initiate()
            self._wait_for_all_members()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._stack.close()

    @property
    def hosts(self) -> str:
        """The addresses of the members that hold data, separated by commas."""
        return ",".join(map(self._host, self.members))

    @property
    def uri(self) -> str:
        """The connection string. It already has a query part, so append options with `&`."""
        return f"mongodb://{self.hosts}/?replicaSet={self.name}"

    @property
    def admin(self) -> Client:
        """A plain PyMongo client with a direct connection to the current primary."""
        return self._clients[self.primary]

    def lag(self) -> None:
        """Stop replication, so that no later write is majority-committed. The primary stays."""
        self._wait_for_all_members()
        for member in self._secondaries:
            self._set_failpoint(member, "alwaysOn")

    def catch_up(self) -> None:
        """Resume replication, and wait until all members have all writes. Harmless without lag."""
        for member in self.members:
            self._set_failpoint(member, "off")
        self._wait_for_all_members()

    @contextlib.contextmanager
    def lagging(self) -> Iterator[None]:
        """Lag until the end of the block, or until `catch_up` or `roll_back` is called in it."""
        self.lag()
        try:
            yield
        finally:
            self.catch_up()

    def roll_back(self) -> bool:
        """Replace the lagging primary, which undoes all writes since `lag`, and end the lag.

        When this returns, the former primary is a secondary that has caught up.

        Returns:
            Whether the former primary has rolled back, according to its rollback id. It has not if
            nothing was written during the lag.
        """
        former = self.admin
        rollback_id = former.admin.command("replSetGetRBID")["rbid"]
        step_down_briefly(former)
        self._elect(self._secondaries)
        self.catch_up()
        reply = eventually(lambda: _try_command(former, "replSetGetRBID"), interval=_POLL_INTERVAL)
        return reply["rbid"] != rollback_id

    @property
    def _secondaries(self) -> list[Mongod]:
        return [member for member in self.members if member is not self.primary]

    def _host(self, server: Mongod) -> str:
        return f"127.0.0.1:{self.proxies.get(server, server).port}"

    def _initiate(self) -> None:
        members = [
            {"_id": number, "host": self._host(server), "arbiterOnly": server not in self.members}
            for number, server in enumerate(self._servers)
        ]
        config = {"_id": self.name, "members": members, "settings": _SETTINGS}
        self.admin.admin.command("replSetInitiate", config)
        self._elect([self.primary])
        for member in self._secondaries:
            self._wait_for_state(member, "secondary")

    def _elect(self, candidates: list[Mongod]) -> None:
        """Ask the candidates in turn, because one that is behind the other cannot win."""

        def winner() -> Mongod | None:
            for member in candidates:
                if _try_command(self._clients[member], "replSetStepUp"):
                    return member
            return None

        self.primary = eventually(winner, interval=_POLL_INTERVAL)
        self._wait_for_state(self.primary, "ismaster")

    def _wait_for_state(self, member: Mongod, state: str) -> None:
        client = self._clients[member]
        eventually(
            lambda: (_try_command(client, "isMaster") or {}).get(state), interval=_POLL_INTERVAL
        )

    def _set_failpoint(self, member: Mongod, mode: str) -> None:
        client = self._clients[member]
        eventually(
            lambda: _try_command(client, "configureFailPoint", "stopReplProducer", mode=mode),
            interval=_POLL_INTERVAL,
        )

    def _wait_for_all_members(self) -> None:
        concern = {"w": len(self.members), "wtimeout": 60_000}
        reply = self.admin.admin.command("appendOplogNote", data={"sync": 1}, writeConcern=concern)
        assert "writeConcernError" not in reply, reply


def _try_command(client: Client, *command: Any, **options: Any) -> dict[str, Any] | None:
    """Return the reply, or None if the member refuses, as it does while it changes its state."""
    try:
        return client.admin.command(*command, **options)
    except PyMongoError:
        return None
