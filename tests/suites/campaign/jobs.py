"""What the campaign and its worker processes exchange: a job, and a log of outcomes."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any


class Variant(StrEnum):
    """How a worker runs its cases. Each variant writes to the database of the same name."""

    SAFERETRY = "saferetry"  # saferetry under faults
    CONTROL = "control"  # PyMongo with a retry loop under faults: shows that they do harm
    REFERENCE = "reference"  # PyMongo without faults: defines what is correct


class Event(StrEnum):
    """The first item of a line in a worker's log. The case number and details follow it."""

    INJECTED = "injected"  # details: command number, fault, command name
    QUEUED = "queued"  # another call waited for its turn at a command; details: command number
    CANCELLED = "cancelled"  # a cancelled statement's session was killed; details: id, `txnNumber`
    ASKED = "asked"  # details: `may_have_been_applied`, the write's `_id` or None, repr
    GAVE_UP = "gave up"  # a call raised a server's error; details: `Excuse` or None, description
    REDELIVERED = "redelivered"  # details: error name
    RETURNED = "returned"  # details: result
    RAISED = "raised"  # details: error name, repr, notes


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """The configuration of a worker process, passed as JSON on its command line.

    Attributes:
        seed: See `plans.draw_plan`.
        focus: See `plans.draw_plan`.
        variant: The value of a `Variant`.
        uri: The deployment under test.
        has_failovers: Whether it can lose writes that were acknowledged with `w=1`.
        is_sharded: Whether it is a sharded cluster.
        other_cluster_uri: An unrelated deployment.
        folder: Holds the logs and the fault requests for the proxy.
        start: The number of the first case.
        stop: The number after that of the last case.
        worker: An index into `plans.WORKERS`.
        restarts: How often this worker has been restarted.
    """

    seed: int
    focus: str
    variant: str
    uri: str
    has_failovers: bool
    is_sharded: bool
    other_cluster_uri: str
    folder: str
    start: int
    stop: int
    worker: int = 0
    restarts: int = 0

    @property
    def cases(self) -> range:
        return range(self.start, self.stop)

    @property
    def log_path(self) -> Path:
        """The worker's log, which it continues after a restart."""
        return Path(self.folder) / f"{self.variant}-{self.worker}.log"

    @property
    def app_name(self) -> str:
        """The `appName` that identifies this process in `$currentOp`."""
        return f"{self.variant}-{self.worker}-{self.restarts}"


class WorkerLog:
    """A worker's log, open for appending. `history` holds the lines from before a restart."""

    def __init__(self, path: Path) -> None:
        self.history = read_log(path)
        # Line-buffered, so that every line survives a SIGKILL.
        self._file = path.open("a", buffering=1)

    def write(self, event: Event, case: int, *details: object) -> None:
        self._file.write(json.dumps([event, case, *details], default=str) + "\n")


def read_log(path: Path) -> list[list[Any]]:
    """Return the lines of a worker's log, each as `[event, case, *details]`."""
    *lines, _unfinished = path.read_text().split("\n")
    return [json.loads(line) for line in lines]


def read_logs(folder: str | Path, variant: str) -> Iterator[list[Any]]:
    """Yield the lines of all workers of a variant."""
    for path in Path(folder).glob(f"{variant}-*.log"):
        yield from read_log(path)
