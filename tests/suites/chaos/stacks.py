"""Shows where a process hangs."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import time
from pathlib import Path

_PYTHON_PATIENCE = 2.0  # seconds
_DEBUGGER_TIMEOUT = 120.0  # seconds
_DEBUGGERS = {
    "gdb": ["-nx", "-batch", "-iex", "set debuginfod enabled off", "-ex", "thread apply all bt"],
    "lldb": ["--batch", "-o", "thread backtrace all"],
}


def stacks_of(pid: int, log: Path) -> str:
    """Return the Python stacks that a worker writes to its log on SIGUSR1, and its native ones."""
    native = _native_stacks(pid)  # first, since the signal ends a process that has no handler
    size = log.stat().st_size
    os.kill(pid, signal.SIGUSR1)
    time.sleep(_PYTHON_PATIENCE)  # nothing marks the end of that output
    return f"Python stacks:\n{log.read_bytes()[size:].decode(errors='replace')}\n{native}"


def _native_stacks(pid: int) -> str:
    for name, options in _DEBUGGERS.items():
        if path := shutil.which(name):
            try:
                result = subprocess.run(
                    [path, *options, "-p", str(pid)],
                    capture_output=True,
                    text=True,
                    timeout=_DEBUGGER_TIMEOUT,
                    check=False,
                )
            except subprocess.TimeoutExpired:
                return f"No native stacks: {name} has timed out"
            return f"Native stacks:\n{result.stdout}{result.stderr}"
    return "No native stacks: neither gdb nor lldb is on the PATH"
