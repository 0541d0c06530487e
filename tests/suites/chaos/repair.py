"""An operator's repair of the latest messages, as a fault of the chaos run with resends."""

from __future__ import annotations

import json
import re
import signal
import subprocess

from tests.suites.chaos.harness import Harness, StallError
from tests.suites.chaos.resending import Resending
from tests.suites.chaos.rollout import REFERENCE

_WINDOW = 60  # offsets in the slowest partition; late copies reach back beyond it
_TIMEOUT = 120.0  # seconds for a command


def repair_window(workload: Resending, run: Harness) -> str:
    """Follow the manual's procedure while messages keep arriving. The first command is killed."""

    def command(
        *words: str, program: tuple[str, ...] = ("saferetry",), status: int = 0
    ) -> subprocess.CompletedProcess[str]:
        result = subprocess.run(
            workload.module_command("operator", *program, *words),
            capture_output=True,
            text=True,
            check=False,
            timeout=_TIMEOUT,
        )
        if result.returncode != status:
            raise StallError(f"{words} has ended with {result.returncode}:\n{result.stderr}")
        return result

    def discard_timers(positions: set[tuple[int, int]]) -> int:
        listed = command("calls", "list", REFERENCE, "--scheduled", "--json").stdout.splitlines()
        ids = [each["id"] for each in map(json.loads, listed) if tuple(each["args"]) in positions]
        if ids:
            command("calls", "discard", REFERENCE, "--scheduled", "--yes", *ids)
        else:
            run.errors.append("no timer of the undone messages was waiting")
        return len(ids)

    with run.traffic.outage():
        members = list(run.fleet.members)
        for name in members:
            run.fleet.stop(name)
        slowest = min(workload.progress().values())
        start = max(slowest // 2, slowest - _WINDOW)
        seek = ("seek", REFERENCE, workload.name, "--forget-keys", "--from", str(start))
        dry_run = command(*seek, "--dry-run", "--json")
        listed = map(json.loads, dry_run.stdout.splitlines())
        positions = {(each["partition"], each["offset"]) for each in listed}
        if not positions or positions != workload.positions_from(start):
            run.errors.append("the dry run has not listed the messages that had taken effect")
        workload.undo(positions)
        timers = discard_timers(positions)

        (code,) = re.findall(r"--undone (\w+)", dry_run.stderr)
        rewind = (*seek, "--undone", code, "--yes")
        killed = ("tests.suites.chaos.killed_command", "delete")
        command(*rewind, program=killed, status=-signal.SIGKILL)
        command(*rewind)
        if "the repair is finished" not in " ".join(command(*rewind, status=1).stderr.split()):
            run.errors.append("a repetition of the finished repair was not refused as such")
        for _ in members:
            run.fleet.start()
    return f"repair of {len(positions)} events and {timers} timers, killed once"
