"""A disposable replica set that can fail over, or restart as a whole."""

from __future__ import annotations

import contextlib
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from types import TracebackType
from typing import Any, Self

from pymongo import MongoClient
from pymongo.errors import AutoReconnect, PyMongoError

from saferetry._tools.lab.process import LabError
from tests.support.mongod import PROMPT_SHUTDOWN, Mongod
from tests.support.proxy import Proxy

_NAME = "rs0"
_USER = "service"
_TIMEOUT = 60.0  # seconds
_SECONDARIES_DELAY = 1.0  # seconds; well below the election timeout


class ReplicaSet:
    """A replica set on 127.0.0.1, each member configured with the address of its own `Proxy`.

    All traffic to the primary therefore passes `proxy_of(primary)`, which can cut a command or drop
    its reply. A dead primary is replaced after 2 seconds.

    Args:
        size: The number of members.
        proxied: Whether to use proxies. Without them, timings include no proxy overhead.
        secured: Whether the members have a key file, and so require a login. `uri` then names a
            user who has no rights until `allow` is called.

    Attributes:
        members: All servers, including the primary.

    Example:
        with ReplicaSet() as servers:
            client = MongoClient(servers.uri)
            servers.primary().kill()
    """

    def __init__(self, size: int = 3, *, proxied: bool = True, secured: bool = False) -> None:
        self._stack = ExitStack()
        self._key = secrets.token_hex()
        options = []
        if secured:
            folder = self._stack.enter_context(TemporaryDirectory(prefix="saferetry-key-"))
            key_file = Path(folder) / "key"
            key_file.touch(mode=0o600)
            key_file.write_text(self._key)
            options = ["--keyFile", str(key_file)]
        self._is_secured = secured
        self._password = secrets.token_hex(8)
        self.members = [
            Mongod(
                replica_set=_NAME, initiate=False, parameters=PROMPT_SHUTDOWN, extra_args=options
            )
            for _ in range(size)
        ]
        self._proxies = {member.port: Proxy(member.port) for member in self.members if proxied}

    def __enter__(self) -> Self:
        """Start and initiate the set, then wait for a primary and for all secondaries."""
        with self._stack as stack:
            self._on_all_members(stack.enter_context)
            for proxy in self._proxies.values():
                stack.enter_context(proxy)
            config = {
                "_id": _NAME,
                "members": [
                    {"_id": number, "host": host} for number, host in enumerate(self._hosts)
                ],
                "settings": {"electionTimeoutMillis": 2000, "heartbeatIntervalMillis": 500},
            }
            if self._is_secured:
                # The primary must not wait for the secondaries that `restart_all` suspends.
                config["settings"]["catchUpTimeoutMillis"] = 100
            with self.direct(self.members[0]) as client:
                client.admin.command("replSetInitiate", config)
            self.primary(whole=True)
            if self._is_secured:
                with self.direct(self.primary()) as client:
                    client.admin.command("createUser", _USER, pwd=self._password, roles=[])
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
        return self._as_user(self._address)

    @property
    def admin_uri(self) -> str:
        """Like `uri`, with every right.

        It logs in as a member, whose cluster time needs no signature. Unlike an ordinary user, it
        therefore gets no `KeyNotFound` after a restart.
        """
        return self._as_admin(self._address)

    def direct_uri(self, member: Mongod) -> str:
        """Like `uri`, for one member and without its proxy."""
        return self._as_user(_direct_address(member))

    def direct(self, member: Mongod) -> MongoClient[dict[str, Any]]:
        """Like `Mongod.direct`, with every right. The caller closes the client."""
        return MongoClient(self._as_admin(_direct_address(member)), serverSelectionTimeoutMS=2000)

    def allow(self, *databases: str) -> None:
        """Give the user of a secured set the role `readWrite` on these databases."""
        roles = [{"role": "readWrite", "db": name} for name in databases]
        with MongoClient[dict[str, Any]](self.admin_uri) as client:
            client.admin.command("grantRolesToUser", _USER, roles=roles)

    def restart_all(self, *, cleanly: bool) -> None:
        """End all members with SIGTERM or SIGKILL, start them, and wait until the set is whole.

        The new primary cannot check a client's cluster time until its first write has reached a
        majority. On loopback that takes milliseconds, which most clients would miss. So the
        secondaries are suspended for a moment after the election, as if they were busy or distant.
        """
        self._on_all_members(Mongod.stop if cleanly else Mongod.kill)
        elected = threading.Event()

        def start(member: Mongod) -> None:
            member.restart()
            if _wins_election(member, elected):
                with ExitStack() as stack:
                    for other in self.members:
                        if other is not member:
                            stack.enter_context(other.pause())
                    time.sleep(_SECONDARIES_DELAY)

        self._on_all_members(start)
        self.primary(whole=True)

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
                with self.direct(member) as client:
                    client.admin.command("replSetFreeze", 0)
        with self.direct(primary) as client, contextlib.suppress(AutoReconnect):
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
                with self.direct(member) as client:
                    client.admin.command("configureFailPoint", "stopReplProducer", mode=mode)

        try:
            configure("alwaysOn")
            yield lambda: configure("off")
        finally:
            configure("off")

    def _on_all_members(self, action: Callable[[Mongod], object]) -> None:
        with ThreadPoolExecutor(len(self.members)) as pool:
            list(pool.map(action, self.members))

    def _as_user(self, address: str) -> str:
        return self._with_login(address, f"{_USER}:{self._password}", "admin")

    def _as_admin(self, address: str) -> str:
        return self._with_login(address, f"__system:{self._key}", "local")

    def _with_login(self, address: str, login: str, source: str) -> str:
        if not self._is_secured:
            return f"mongodb://{address}"
        return f"mongodb://{login}@{address}&authSource={source}"

    @property
    def _address(self) -> str:
        return f"{','.join(self._hosts)}/?replicaSet={_NAME}"

    @property
    def _hosts(self) -> list[str]:
        return [f"127.0.0.1:{server.port}" for server in self._proxies.values() or self.members]


def _direct_address(member: Mongod) -> str:
    return f"127.0.0.1:{member.port}/?directConnection=true"


def _wins_election(member: Mongod, elected: threading.Event) -> bool:
    """Wait until this member or another is primary. The winner sets `elected`."""
    deadline = time.monotonic() + _TIMEOUT
    wait = {}
    with member.direct() as client:
        while not elected.is_set() and time.monotonic() < deadline:
            with contextlib.suppress(AutoReconnect):
                hello = client.admin.command("hello", **wait)
                if "electionId" in hello:  # even before it accepts writes
                    elected.set()
                    return True
                # The server then answers as soon as its state changes.
                wait = {"topologyVersion": hello["topologyVersion"], "maxAwaitTimeMS": 200}
    return False


def _state(member: Mongod) -> str:
    try:
        with member.direct() as client:
            hello = client.admin.command("isMaster")
    except PyMongoError as exc:
        return type(exc).__name__
    if hello["ismaster"]:
        return "primary"
    return "secondary" if hello.get("secondary") else "neither"
