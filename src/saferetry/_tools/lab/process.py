"""Runs servers as child processes that can be killed and restarted."""

import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from pathlib import Path

_LOG_TAIL_LINES = 15

# Sets PR_SET_PDEATHSIG (1), which survives execv, and then executes the real command. Doing this in
# a preexec_fn would make fork unsafe in a multithreaded process.
_DIE_WITH_PARENT = """
import ctypes, os, signal, sys
ctypes.CDLL(None).prctl(1, signal.SIGKILL)
if os.getppid() != int(sys.argv[1]):
    sys.exit("the parent process has exited")
os.execv(sys.argv[2], sys.argv[2:])
"""


class LabError(RuntimeError):
    """A demo or test server could not be found or started, or did not behave as arranged."""


class Process:
    """A restartable child process. On Linux it never outlives its parent."""

    def __init__(
        self, command: Sequence[str], log: Path, environment: Mapping[str, str] | None = None
    ) -> None:
        """Configure the process without starting it.

        Args:
            command: The program's absolute path and its arguments.
            log: The file that stdout and stderr are appended to.
            environment: Variables to add to the inherited environment.
        """
        self._name = Path(command[0]).name
        self._command = command
        self._log = log
        self._environment = {**os.environ, **(environment or {})}
        self._popen: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start the process.

        Raises:
            LabError: The process could not be started.
        """
        started: Future[subprocess.Popen[bytes]] = Future()
        # The kernel kills the child when the *thread* that forked it exits (see prctl(2)), so it is
        # forked from a dedicated thread that waits for it.
        threading.Thread(target=self._run, args=(started,), name=self._name, daemon=True).start()
        try:
            self._popen = started.result()
        except OSError as exc:
            raise LabError(f"{self._name} could not be started: {exc}") from exc

    def wait_for_port(self, port: int, timeout: float) -> None:
        """Wait up to `timeout` seconds for the process to accept connections on `port`.

        Raises:
            LabError: The process exited or the wait timed out. The message ends with the log tail.
        """
        deadline = time.monotonic() + timeout
        while time.monotonic() < deadline:
            self.check_running()
            try:
                socket.create_connection(("127.0.0.1", port), timeout=1.0).close()
            except OSError:
                time.sleep(0.01)
            else:
                return
        raise LabError(
            f"{self._name} is not accepting connections after {timeout:g} s:\n{self.log_tail()}"
        )

    def check_running(self) -> None:
        """Raise a `LabError` with the log tail if the process has exited."""
        if self._popen is None or self._popen.poll() is not None:
            raise LabError(f"{self._name} has exited:\n{self.log_tail()}")

    def log_tail(self) -> str:
        """Return the last lines of the output, and fatal messages that a backtrace pushed out."""
        lines = self._log.read_text(errors="replace").splitlines()
        fatal = [line for line in lines[:-_LOG_TAIL_LINES] if '"s":"F"' in line]
        return "\n".join([*fatal, *lines[-_LOG_TAIL_LINES:]])

    def kill(self) -> None:
        """Send SIGKILL to simulate a crash, and wait for the process to exit. Idempotent."""
        if self._popen is not None:
            self._popen.kill()
            self._popen.wait()

    def _run(self, started: Future[subprocess.Popen[bytes]]) -> None:
        command = list(self._command)
        if sys.platform == "linux":
            command = [
                sys.executable,
                "-I",
                "-S",
                "-c",
                _DIE_WITH_PARENT,
                str(os.getpid()),
                *command,
            ]
        try:
            with self._log.open("ab") as output:
                process = subprocess.Popen(
                    command,
                    env=self._environment,
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                    start_new_session=True,  # Ctrl-C reaches only the parent, which cleans up
                )
        except OSError as exc:
            started.set_exception(exc)
            return
        started.set_result(process)
        process.wait()
