"""The demo's child process, which the tests can also pause and stop gracefully."""

from __future__ import annotations

import ctypes
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress

from saferetry._tools.lab import process as demo

_PR_SET_PDEATHSIG = 1


class Process(demo.Process):
    """A restartable child process. On Linux it never outlives its parent."""

    @property
    def exit_status(self) -> int | None:
        """The exit code, or the negated signal that ended the process. None until it has exited."""
        return None if self._popen is None else self._popen.poll()

    def pause(self) -> AbstractContextManager[None]:
        """Suspend the process within the context. Its connections stay open but get no replies."""
        return paused(self)

    def terminate(self, timeout: float) -> None:
        """Send SIGTERM, and wait up to `timeout` seconds for the process to exit."""
        terminate(self, timeout)


def terminate(process: demo.Process, timeout: float) -> None:
    """Like `Process.terminate`, also for a process that the demo's code has made."""
    if process._popen is not None:
        process._popen.terminate()
        process._popen.wait(timeout)


def exit_with_parent() -> None:
    """Have the kernel kill this process when its parent exits. Only Linux can do that."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


@contextmanager
def paused(process: demo.Process) -> Iterator[None]:
    """Suspend a process within the context, including one that the demo's code has made."""
    _send(process, signal.SIGSTOP)
    try:
        _wait_until_stopped(process)
        yield
    finally:
        _send(process, signal.SIGCONT)


def _send(process: demo.Process, number: signal.Signals) -> None:
    if process._popen is not None:
        process._popen.send_signal(number)


def _wait_until_stopped(process: demo.Process) -> None:
    """Wait for the last thread to stop: until then, the process can still answer a request."""
    if process._popen is None:
        return
    # WNOWAIT leaves an exit status for `Popen`, which may also have collected it already.
    with suppress(ChildProcessError):
        os.waitid(os.P_PID, process._popen.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
