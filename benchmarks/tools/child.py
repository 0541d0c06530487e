"""Runs one case in a new process: `REPORT cli ARGUMENT...` or `REPORT testing NAME SIZE`.

The report is written at the exit, or when the parent ends the process at its time limit.
"""

import atexit
import json
import os
import re
import signal
import sys
import time
from pathlib import Path

from pymongo import monitoring


class Meter(monitoring.CommandListener):
    """Counts this process's CPU time and commands."""

    def __init__(self) -> None:
        self._commands = 0
        self._cpu_before = 0.0

    def restart(self) -> None:
        self._commands = 0
        self._cpu_before = time.process_time()

    def write(self, report: Path) -> None:
        # `ru_maxrss` would begin at the parent's peak.
        peak = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0]
        cpu = time.process_time() - self._cpu_before
        report.write_text(json.dumps([cpu, self._commands, int(peak) / 1000]))

    def started(self, _event: object) -> None:
        self._commands += 1

    def succeeded(self, _event: object) -> None:
        pass

    def failed(self, _event: object) -> None:
        pass


def main() -> None:
    report, kind, *arguments = sys.argv[1:]
    meter = Meter()
    monitoring.register(meter)

    def give_up(*_signal: object) -> None:
        meter.write(Path(report))
        os._exit(1)

    signal.signal(signal.SIGUSR2, give_up)
    atexit.register(meter.write, Path(report))
    if kind == "cli":
        from saferetry._tools.cli.main import main as command_line  # noqa: PLC0415 - it is measured

        sys.argv = ["saferetry", *arguments]
        command_line()
    else:
        from benchmarks.tools.testing import CASES  # noqa: PLC0415 - the commands do not load it

        name, size = arguments
        work = CASES[name].prepare(int(size))
        meter.restart()
        work()


if __name__ == "__main__":
    main()
