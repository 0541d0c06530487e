"""The processes of a service, started and stopped as a deployment does."""

from __future__ import annotations

import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.suites.chaos.stacks import stacks_of
from tests.support import random_name
from tests.support.process import Process

_GRACE_PERIOD = 30.0  # seconds between SIGTERM and SIGKILL


class Fleet:
    """Named processes that run the same program.

    Args:
        folder: Where the logs are written.
        command: Returns the command line of the process with the given name.

    Attributes:
        members: The processes that are meant to be running, by name.
        errors: The last output of each process that crashed or hung, and the latter's stacks.
        slowest_shutdown: The longest time from SIGTERM to the exit, in seconds.
    """

    def __init__(self, folder: Path, command: Callable[[str], list[str]]) -> None:
        self.members: dict[str, Process] = {}
        self.errors: list[str] = []
        self.slowest_shutdown = 0.0
        self._folder = folder
        self._command = command

    def start(self) -> None:
        """Add a process."""
        name = random_name("member")
        process = Process(self._command(name), self._folder / f"{name}.log")
        process.start()
        self.members[name] = process

    def kill(self, name: str) -> None:
        """Remove a process with SIGKILL."""
        self.members.pop(name).kill()

    def stop(self, name: str) -> int | None:
        """Remove a process with SIGTERM, or SIGKILL after the grace period; return its status."""
        process = self.members.pop(name)
        started_at = time.monotonic()
        try:
            process.terminate(_GRACE_PERIOD)
        except subprocess.TimeoutExpired:
            stacks = stacks_of(process._popen.pid, self._folder / f"{name}.log")
            self.errors.append(f"{name} has ignored SIGTERM.\n{stacks}")
            process.kill()
        self.slowest_shutdown = max(self.slowest_shutdown, time.monotonic() - started_at)
        # A process dies of SIGTERM if it has not installed its signal handler yet.
        if process.exit_status not in (0, -signal.SIGTERM):
            self._record_exit(process)
        return process.exit_status

    def replace_exited(self) -> None:
        """Restart the processes that have exited unasked, which counts as an error."""
        for name, process in list(self.members.items()):
            if process.exit_status is not None:
                self._record_exit(self.members.pop(name))
                self.start()

    @contextmanager
    def running(self, size: int) -> Iterator[None]:
        """Start `size` processes, and stop all members on exit."""
        try:
            for _ in range(size):
                self.start()
            yield
            self.replace_exited()
            for name in list(self.members):
                self.stop(name)
        finally:
            for name in list(self.members):
                self.kill(name)

    def _record_exit(self, process: Process) -> None:
        self.errors.append(f"exit status {process.exit_status}:\n{process.log_tail()}")
