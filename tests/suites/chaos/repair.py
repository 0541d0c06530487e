"""An operator's repair of the latest messages, as a fault of the chaos run with resends."""

from __future__ import annotations

import json
import signal
import subprocess

from tests.suites.chaos.harness import Harness, StallError
from tests.suites.chaos.resending import Resending
from tests.suites.chaos.rollout import REFERENCE

_WINDOW = 60  # offsets in the slowest partition; late copies reach back beyond it
_TIMEOUT = 120.0  # seconds for a command


def repair_window(workload: Resending, run: Harness) -> str:
    """Follow the manual's procedure while messages keep arriving. The first command is killed."""

    def seek(*options: str, program: tuple[str, ...] = ("saferetry",), status: int = 0) -> str:
        words = (*program, "seek", REFERENCE, workload.name, "--forget-keys", *options)
        result = subprocess.run(
            workload.module_command("operator", *words),
            capture_output=True,
            text=True,
            check=False,
            timeout=_TIMEOUT,
        )
        if result.returncode != status:
            raise StallError(f"{words} has ended with {result.returncode}:\n{result.stderr}")
        return result.stdout

    with run.traffic.outage():
        members = list(run.fleet.members)
        for name in members:
            run.fleet.stop(name)
        slowest = min(workload.progress().values())
        start = max(slowest // 2, slowest - _WINDOW)
        listed = map(json.loads, seek("--from", str(start), "--dry-run", "--json").splitlines())
        positions = {(each["partition"], each["offset"]) for each in listed}
        if not positions or positions != workload.positions_from(start):
            run.errors.append("the dry run has not listed the messages that had taken effect")
        workload.undo(positions)

        killed = ("tests.suites.chaos.killed_command", "delete")
        seek("--from", str(start), "--yes", program=killed, status=-signal.SIGKILL)
        seek("--yes")
        for _ in members:
            run.fleet.start()
    return f"repair of {len(positions)} events, killed once"
