"""Servers as child processes: started on loopback, paused, killed, and gone when we are."""

from __future__ import annotations

import os
import secrets
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from pathlib import Path

_PORTS = range(
    20_000, 32_000
)  # below those that outgoing connections get: a killed server finds its port free again

# Runs in place of the command and becomes it. PR_SET_PDEATHSIG (1) survives execv; doing it here rather than in a
# preexec_fn keeps fork safe in a process that has threads.
_LEASH = """
import ctypes, os, signal, sys
ctypes.CDLL(None).prctl(1, signal.SIGKILL)
if os.getppid() != int(sys.argv[1]):
    sys.exit("the parent is gone")
os.execv(sys.argv[2], sys.argv[2:])
"""


class LabError(RuntimeError):
    """A server of the lab could not be found or started, or did not do its part."""


def free_port() -> int:
    """Return a TCP port of 127.0.0.1 that nobody listens on."""
    while True:
        port = _PORTS.start + secrets.randbelow(len(_PORTS))
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
            return port


class Process:
    """A program that we start and end; on Linux it never runs longer than this process."""

    def __init__(
        self, command: Sequence[str], log: Path, environment: Mapping[str, str] | None = None
    ) -> None:
        """Describe it.

        Args:
            command: the program's absolute path and its arguments.
            log: a file that its output is added to.
            environment: variables added to ours.
        """
        self._name = Path(command[0]).name
        self._command = command
        self._log = log
        self._environment = {**os.environ, **(environment or {})}
        self._popen: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start it.

        Raises:
            LabError: it could not be started.
        """
        started: Future[subprocess.Popen[bytes]] = Future()
        # The kernel ends the child when the *thread* that forked it ends (prctl(2)), so it gets a thread that lives as long.
        threading.Thread(target=self._run, args=(started,), name=self._name, daemon=True).start()
        try:
            self._popen = started.result()
        except OSError as exc:
            raise LabError(f"{self._name} could not be started: {exc}") from exc

    def wait_for_port(self, port: int, timeout: float) -> None:
        """Wait until it accepts connections.

        Raises:
            LabError: it ended, or did not in `timeout` seconds; the end of its log is in the message.
        """
        deadline = time.monotonic() + timeout
        while time.monotonic() < deadline:
            self.check()
            try:
                socket.create_connection(("127.0.0.1", port), timeout=1.0).close()
            except OSError:
                time.sleep(0.01)
            else:
                return
        raise LabError(
            f"{self._name} accepts no connections after {timeout:g} s:\n{self.last_words()}"
        )

    def check(self) -> None:
        """Raise a LabError with the end of its log if it has ended."""
        if self._popen is None or self._popen.poll() is not None:
            raise LabError(f"{self._name} has ended:\n{self.last_words()}")

    def last_words(self) -> str:
        """Return the last lines of its output."""
        return "\n".join(self._log.read_text(errors="replace").splitlines()[-15:])

    @contextmanager
    def pause(self) -> Iterator[None]:
        """Let it stand still: connections stay open, nothing is answered."""
        self._signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._signal(signal.SIGCONT)

    def kill(self) -> None:
        """End it at once, as a machine that loses power would. May be called again."""
        self._signal(signal.SIGKILL)
        if self._popen is not None:
            self._popen.wait()

    def _signal(self, number: signal.Signals) -> None:
        if self._popen is not None:
            self._popen.send_signal(number)

    def _run(self, started: Future[subprocess.Popen[bytes]]) -> None:
        command = list(self._command)
        if sys.platform == "linux":
            command = [sys.executable, "-I", "-S", "-c", _LEASH, str(os.getpid()), *command]
        try:
            with self._log.open("ab") as output:
                process = subprocess.Popen(
                    command,
                    env=self._environment,
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                    start_new_session=True,  # Ctrl-C is for us; we end it ourselves
                )
        except OSError as exc:
            started.set_exception(exc)
            return
        started.set_result(process)
        process.wait()
