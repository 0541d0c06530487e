"""A disposable replica set whose primary can be killed or stepped down."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from types import TracebackType
from typing import Self

from pymongo.errors import AutoReconnect, PyMongoError

from saferetry._demo.process import LabError
from tests.support.mongod import Mongod
from tests.support.proxy import Proxy

_NAME = "rs0"
_TIMEOUT = 60.0  # seconds


class ReplicaSet:
    """A replica set on 127.0.0.1, each member configured with the address of its own `Proxy`.

    All traffic to the primary therefore passes `proxy_of(primary)`, which can cut a command or drop
    its reply. A dead primary is replaced after 2 seconds.

    Args:
        size: The number of members.
        proxied: Whether to use proxies. Without them, timings include no proxy overhead.

    Attributes:
        members: All servers, including the primary.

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
        """Start and initiate the set, then wait for a primary and for all secondaries."""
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
        """The connection string. It already has a query part, so append options with `&`."""
        return f"mongodb://{','.join(self._hosts)}/?replicaSet={_NAME}"

    def proxy_of(self, member: Mongod) -> Proxy:
        """Return the proxy through which clients and the other members reach a member."""
        return self._proxies[member.port]

    def primary(self, *, whole: bool = False) -> Mongod:
        """Wait until there is a primary and return it.

        Args:
            whole: Whether to also wait until all other members are secondaries.

        Raises:
            LabError: The set did not reach that state within 60 seconds.
        """
        deadline = time.monotonic() + _TIMEOUT
        while time.monotonic() < deadline:
            states = [_state(member) for member in self.members]
            if "primary" in states and (not whole or states.count("secondary") == len(states) - 1):
                return self.members[states.index("primary")]
            time.sleep(0.05)
        raise LabError(f"after {_TIMEOUT:g} s the members are {states}")

    def step_down(self) -> None:
        """Step down the primary without waiting for the election of its successor."""
        primary = self.primary(whole=True)
        for member in self.members:
            # Unfreeze the others, so that a member that recently stepped down is electable.
            if member is not primary:
                with member.direct() as client:
                    client.admin.command("replSetFreeze", 0)
        with primary.direct() as client, contextlib.suppress(AutoReconnect):
            client.admin.command("replSetStepDown", 10, secondaryCatchUpPeriodSecs=5)

    @contextlib.contextmanager
    def stall_replication(self) -> Iterator[Callable[[], None]]:
        """Keep the secondaries from replicating, so that no new write is majority-committed.

        Heartbeats continue, so the primary stays primary. If it is killed within the context, the
        writes since the stall are rolled back; leave the context before waiting for its successor.

        Yields:
            A function that resumes replication early. It may be called from any thread.
        """
        primary = self.primary(whole=True)
        secondaries = [member for member in self.members if member is not primary]

        def configure(mode: str) -> None:
            for member in secondaries:
                with member.direct() as client:
                    client.admin.command("configureFailPoint", "stopReplProducer", mode=mode)

        try:
            configure("alwaysOn")
            yield lambda: configure("off")
        finally:
            configure("off")

    @property
    def _hosts(self) -> list[str]:
        return [f"127.0.0.1:{server.port}" for server in self._proxies.values() or self.members]


def _state(member: Mongod) -> str:
    try:
        with member.direct() as client:
            hello = client.admin.command("isMaster")
    except PyMongoError as exc:
        return type(exc).__name__
    if hello["ismaster"]:
        return "primary"
    return "secondary" if hello.get("secondary") else "neither"
