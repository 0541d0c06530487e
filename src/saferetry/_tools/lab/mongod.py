"""A temporary mongod on loopback that can be killed and restarted."""

import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Self

from pymongo.errors import AutoReconnect, ConfigurationError, OperationFailure
from pymongo.synchronous.mongo_client import MongoClient

from saferetry._tools.lab.binaries import find_mongod, library_environment
from saferetry._tools.lab.ports import reserve_port
from saferetry._tools.lab.process import LabError, Process

_STARTUP_TIMEOUT = 60.0  # seconds
_NOT_YET_INITIALIZED = 94
# The linearizable read that confirms a handler's failure asks for no flush of the journal. On a
# single member it therefore waits for the next periodic one, which by default comes every 100 ms.
_JOURNAL_COMMIT_INTERVAL_MS = 5


class Mongod:
    """A context manager that runs mongod on 127.0.0.1, with a temporary data directory.

    Test commands are enabled. Methods may be called from any thread, but not concurrently.

    Attributes:
        port: The server's TCP port, which stays the same across restarts.

    Example:
        with Mongod() as mongod:
            client = MongoClient(mongod.uri)
    """

    def __init__(
        self,
        *,
        replica_set: str | None = "rs0",
        initiate: bool = True,
        parameters: Mapping[str, object] | None = None,
        extra_args: Sequence[str] = (),
        binary: Path | None = None,
        flushes_often: bool = True,
    ) -> None:
        """Configure the server; entering the context starts it.

        Args:
            replica_set: The replica set name, or None for a standalone.
            initiate: Whether to initiate a single-member replica set. If false, the caller
                initiates the set, and startup waits only until the server responds.
            parameters: Server parameters (`--setParameter name=value`).
            extra_args: Additional command line arguments, e.g. `["--auth", "--keyFile", path]`.
            binary: The mongod to run. Defaults to the result of `find_mongod`.
            flushes_often: Whether a single member gets a low `journalCommitInterval`. A failing
                handler is then quicker, but `kill` rarely loses a write with `w=1`.
        """
        self.port = reserve_port()
        self._replica_set = replica_set
        self._initiate = initiate
        self._needs_initiation = initiate and replica_set is not None
        self._flushes_often = flushes_often and self._needs_initiation
        self._parameters = {
            "enableTestCommands": 1,
            "diagnosticDataCollectionEnabled": "false",
            **(parameters or {}),
        }
        self._extra_args = tuple(extra_args)
        self._binary = binary or find_mongod()

    def __enter__(self) -> Self:
        self._directory = TemporaryDirectory(prefix="saferetry-mongod-", ignore_cleanup_errors=True)
        directory = Path(self._directory.name)
        self._process = Process(
            self._command(directory), directory / "log", library_environment(self._binary)
        )
        try:
            self.restart()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_exc_info: object) -> None:
        self.kill()  # the data is discarded, so a slow, clean shutdown is unnecessary
        self._directory.cleanup()

    @property
    def uri(self) -> str:
        """The connection string. More options can be appended: `uri + "&socketTimeoutMS=500"`."""
        options = (
            f"replicaSet={self._replica_set}" if self._replica_set else "directConnection=true"
        )
        return f"mongodb://127.0.0.1:{self.port}/?{options}"

    @property
    def version(self) -> str:
        """The server's version, e.g. "8.0.23"."""
        with self.direct() as client:
            return str(client.server_info()["version"])

    def direct(self) -> MongoClient[dict[str, Any]]:
        """Return a PyMongo client with a direct connection to the server. The caller closes it."""
        return MongoClient(
            "127.0.0.1", self.port, directConnection=True, serverSelectionTimeoutMS=2000
        )

    def restart(self) -> None:
        """Kill the server if it is running, start it on the same port and data, and wait for it.

        Raises:
            LabError: The server exited or did not become writable in time. The message ends with
                the log tail.
        """
        self.kill()
        self._process.start()
        self._process.wait_for_port(self.port, _STARTUP_TIMEOUT)
        deadline = time.monotonic() + _STARTUP_TIMEOUT
        with self.direct() as client:
            while not self._is_ready(client):
                self._process.check_running()
                if time.monotonic() > deadline:
                    raise LabError(
                        f"mongod is not writable after {_STARTUP_TIMEOUT:g} s:\n"
                        f"{self._process.log_tail()}"
                    )
                time.sleep(0.02)

    def kill(self) -> None:
        """Send SIGKILL to simulate a crash. The data is kept for `restart()`."""
        self._process.kill()

    def _command(self, directory: Path) -> list[str]:
        command = [str(self._binary), "--dbpath", str(directory)]
        command += ["--bind_ip", "127.0.0.1", "--port", str(self.port)]
        command += ["--wiredTigerCacheSizeGB", "0.25"]
        if sys.platform != "win32":  # where mongod lacks the option
            command += ["--nounixsocket"]
        if self._replica_set:
            command += ["--replSet", self._replica_set, "--oplogSize", "256"]
        if self._flushes_often:
            command += ["--journalCommitInterval", str(_JOURNAL_COMMIT_INTERVAL_MS)]
        for name, value in self._parameters.items():
            command += ["--setParameter", f"{name}={value}"]
        return [*command, *self._extra_args]

    def _is_ready(self, client: MongoClient[dict[str, Any]]) -> bool:
        """Return whether startup is complete, initiating the replica set if necessary."""
        try:
            hello = client.admin.command("isMaster")  # MongoDB 4.2 may not support hello
            if self._needs_initiation and not hello.get("setName"):
                member = {"_id": 0, "host": f"127.0.0.1:{self.port}"}
                client.admin.command(
                    "replSetInitiate", {"_id": self._replica_set, "members": [member]}
                )
                self._needs_initiation = False
                return False
        except ConfigurationError as exc:
            raise LabError(str(exc)) from exc  # a server too old for this driver
        except AutoReconnect:
            return False
        except OperationFailure as exc:
            if exc.code != _NOT_YET_INITIALIZED:
                raise
            return False
        return bool(hello["ismaster"]) or not self._initiate
