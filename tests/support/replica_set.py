"""A replica set of mongods of our own, with a primary to kill and to step down."""

from __future__ import annotations

import contextlib
import time
from contextlib import ExitStack
from types import TracebackType
from typing import Self

from pymongo.errors import AutoReconnect, PyMongoError

from saferetry._demo.mongod import Mongod
from saferetry._demo.process import LabError
from saferetry._demo.proxy import Proxy

_NAME = "rs0"
_PATIENCE = 60.0  # seconds


class ReplicaSet:
    """Members on 127.0.0.1, each behind a `Proxy` of its own, under whose address the set knows it.

    So whatever a client sends to the primary can be cut or lose its reply at `proxy_of(primary)`. A dead primary is
    replaced after 2 seconds.

    Args:
        size: number of members.
        proxied: whether there are proxies; without them measured times are the servers' own.

    Attributes:
        members: the servers, primary or not.

    Example:
        with ReplicaSet() as servers:
            client = MongoClient(servers.uri)
            servers.primary().kill()
    """

    def __init__(self, size: int = 3, *, proxied: bool = True) -> None:
        self.members = [Mongod(replica_set=_NAME, initiate=False) for _ in range(size)]
        self._proxies = {member.port: Proxy(member.port) for member in self.members if proxied}
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        """Start the members, make them a set, and wait for a primary with all others as secondaries."""
        with ExitStack() as stack:
            for member in self.members:
                stack.enter_context(member)
            for proxy in self._proxies.values():
                stack.enter_context(proxy)
            config = {
                "_id": _NAME,
                "members": [
                    {"_id": number, "host": host} for number, host in enumerate(self._hosts)
                ],
                "settings": {"electionTimeoutMillis": 2000, "heartbeatIntervalMillis": 500},
            }
            with self.members[0].direct() as client:
                client.admin.command("replSetInitiate", config)
            self.primary(whole=True)
            self._stack = stack.pop_all()
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._stack.close()

    @property
    def uri(self) -> str:
        """The connection string; it has a query part."""
        return f"mongodb://{','.join(self._hosts)}/?replicaSet={_NAME}"

    def proxy_of(self, member: Mongod) -> Proxy:
        """Return the proxy through which clients and the other members reach a member."""
        return self._proxies[member.port]

    def primary(self, *, whole: bool = False) -> Mongod:
        """Return the member that is primary now, as soon as there is one.

        Args:
            whole: whether to wait until all others are its secondaries.

        Raises:
            LabError: that was not so in 60 seconds.
        """
        deadline = time.monotonic() + _PATIENCE
        while time.monotonic() < deadline:
            states = [_state(member) for member in self.members]
            if "primary" in states and (not whole or states.count("secondary") == len(states) - 1):
                return self.members[states.index("primary")]
            time.sleep(0.05)
        raise LabError(f"after {_PATIENCE:g} s the members are {states}")

    def step_down(self) -> None:
        """Let the primary step down; another one is elected, which takes a moment."""
        primary = self.primary(whole=True)
        for member in self.members:
            if member is not primary:  # one that stepped down a moment ago may be elected again
                with member.direct() as client:
                    client.admin.command("replSetFreeze", 0)
        with primary.direct() as client, contextlib.suppress(AutoReconnect):
            client.admin.command("replSetStepDown", 10, secondaryCatchUpPeriodSecs=5)

    @property
    def _hosts(self) -> list[str]:
        return [f"127.0.0.1:{server.port}" for server in self._proxies.values() or self.members]


def _state(member: Mongod) -> str:
    try:
        with member.direct() as client:
            hello = client.admin.command("isMaster")
    except PyMongoError as exc:
        return type(exc).__name__
    return "primary" if hello["ismaster"] else "secondary" if hello.get("secondary") else "neither"
