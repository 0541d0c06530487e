"""A mongod of our own: started on loopback, killed, restarted, and gone when we are."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from types import TracebackType
from typing import Any, Self

from pymongo import MongoClient
from pymongo.errors import AutoReconnect, ConfigurationError, OperationFailure

from saferetry._demo.binaries import find_mongod, library_environment
from saferetry._demo.process import LabError, Process, free_port

_PATIENCE = 60.0  # seconds until it must take writes
_NOT_YET_INITIALIZED = 94


class Mongod:
    """A mongod on 127.0.0.1 with test commands on, in a temporary folder, while the context is open.

    Its methods may be called from any thread, from one at a time.

    Attributes:
        port: its TCP port, the same after a restart.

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
    ) -> None:
        """Describe the server; entering the context starts it.

        Args:
            replica_set: name of the replica set that it is the only member of; None for a standalone.
            initiate: whether to make it that. If not (see `ReplicaSet`) a start is over when the server answers.
            parameters: server parameters (`--setParameter name=value`).
            extra_args: more command line arguments, e.g. `["--auth", "--keyFile", path]`.
            binary: the mongod to run; by default the one that `find_mongod` chooses.
        """
        self.port = free_port()
        self._replica_set = replica_set
        self._initiate = initiate
        self._parameters = {
            "enableTestCommands": 1,
            "diagnosticDataCollectionEnabled": "false",
            **(parameters or {}),
        }
        self._extra_args = tuple(extra_args)
        self._binary = binary or find_mongod()

    def __enter__(self) -> Self:
        self._folder = TemporaryDirectory(prefix="saferetry-mongod-", ignore_cleanup_errors=True)
        folder = Path(self._folder.name)
        self._process = Process(
            self._command(folder), folder / "log", library_environment(self._binary)
        )
        try:
            self.restart()
        except BaseException:
            self.__exit__(None, None, None)
            raise
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.kill()  # nothing of it is kept, so there is no reason for a slow, clean shutdown
        self._folder.cleanup()

    @property
    def uri(self) -> str:
        """The connection string; it has a query part, so `uri + "&socketTimeoutMS=500"` is one too."""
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
        """Return a plain client of this server alone, whatever it is in its set; the caller closes it."""
        return MongoClient(
            "127.0.0.1", self.port, directConnection=True, serverSelectionTimeoutMS=2000
        )

    def restart(self) -> None:
        """Start it again, killed or not, on the same port and data; return when it takes writes.

        Raises:
            LabError: it ended or took no writes in time; the end of its log is in the message.
        """
        self.kill()
        self._process.start()
        self._process.wait_for_port(self.port, _PATIENCE)
        deadline = time.monotonic() + _PATIENCE
        with self.direct() as client:
            while not self._is_ready(client):
                self._process.check()
                if time.monotonic() > deadline:
                    raise LabError(
                        f"mongod takes no writes after {_PATIENCE:g} s:\n{self._process.last_words()}"
                    )
                time.sleep(0.02)

    def kill(self) -> None:
        """Kill it with SIGKILL, as a machine that loses power would; `restart()` finds its data."""
        self._process.kill()

    @contextmanager
    def pause(self) -> Iterator[None]:
        """Let it stand still: connections stay open, nothing is answered, until the context ends."""
        with self._process.pause():
            yield

    def _command(self, folder: Path) -> list[str]:
        command = [
            str(self._binary),
            "--dbpath",
            str(folder),
            "--bind_ip",
            "127.0.0.1",
            "--port",
            str(self.port),
        ]
        command += ["--nounixsocket", "--wiredTigerCacheSizeGB", "0.25"]
        if self._replica_set:
            command += ["--replSet", self._replica_set, "--oplogSize", "256"]
        for name, value in self._parameters.items():
            command += ["--setParameter", f"{name}={value}"]
        return [*command, *self._extra_args]

    def _is_ready(self, client: MongoClient[dict[str, Any]]) -> bool:
        try:
            hello = client.admin.command("isMaster")  # 4.2 knows no hello
            if self._initiate and self._replica_set and not hello.get("setName"):
                member = {"_id": 0, "host": f"127.0.0.1:{self.port}"}
                client.admin.command(
                    "replSetInitiate", {"_id": self._replica_set, "members": [member]}
                )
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
