"""A rolling deployment of `tests.suites.chaos.service`, and the handler bodies that it repeats."""

from __future__ import annotations

import json
import shutil
import sys
from collections import Counter, defaultdict
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from tests.suites.chaos.events import PLAIN, Stream
from tests.suites.chaos.harness import Harness
from tests.suites.chaos.numbering import Numbering
from tests.suites.chaos.service import (
    BODIES,
    DEPLOYING,
    FAILED_BESIDE_OTHERS,
    STOPPED_IN_FLIGHT,
    TRAP,
    TRAPPED,
)

# In seconds. A handler outlasts the session timeout, so a stopping consumer must stay a member.
HANDLER_SECONDS = 7.0
SHUTDOWN_TIMEOUT = 25.0

REFERENCE = "tests.suites.chaos.service:create_app"


class Service(Numbering):
    """A `Workload` whose processes are `saferetry run`, configured by their environment."""

    shutdown_timeout = SHUTDOWN_TIMEOUT

    def __init__(self, *arguments: Any, stream: Stream = PLAIN) -> None:
        super().__init__(*arguments)
        self._stream = stream

    def command(self, member: str) -> list[str]:
        options = ("--workers", "2", "--shutdown-timeout", str(self.shutdown_timeout))
        return self.module_command(member, "saferetry", "run", REFERENCE, *options)

    def module_command(self, member: str, *words: str) -> list[str]:
        """Return the command line that runs a Python module in a process's environment."""
        environment = {
            "MONGODB_URI": f"{self._uri}&appName={member}".replace("/?", f"/{self.name}?"),
            "CHAOS_NAME": self.name,
            "CHAOS_MODE": self._mode,
            "CHAOS_STREAM": json.dumps(asdict(self._stream)),
            "CHAOS_MEMBER": self._folder / member,
        }
        for setting, value in self._kafka.items():
            environment[f"SAFERETRY_KAFKA_{setting.upper().replace('.', '_')}"] = value
        return [
            str(shutil.which("env")),
            *(f"{variable}={value}" for variable, value in environment.items()),
            *(sys.executable, "-m", *words),
        ]

    def omissions(self) -> list[str]:
        is_shared = self._mode != "alone"
        has_failed = (self._folder / FAILED_BESIDE_OTHERS).exists()
        if self._stream.has_failures and is_shared and not has_failed:
            return [*super().omissions(), "no message has failed after another of its batch"]
        return super().omissions()

    def wrong_blame(self) -> list[str]:
        """Describe each message that `on_failure` has wrongly got, or wrongly not got."""
        failures = {(each["partition"], each["offset"]) for each in self._database.failures.find()}
        applied = {(each["partition"], each["offset"]) for each in self._database.effects.find()}
        at_fault = {each for each in applied if self._stream.event_at(*each).always_fails}
        wrong = failures ^ at_fault if self._stream.has_failures else failures
        return [f"the blame is wrong at partition and offset {each}" for each in sorted(wrong)]


@dataclass(frozen=True)
class Repeats:
    """The numbers of messages that reached a handler more than once, by cause."""

    by_deployment: int
    by_other_faults: int


@dataclass(frozen=True)
class RolloutReport:
    """The outcome of a rolling deployment.

    Attributes:
        exit_statuses: One for each process that got SIGTERM.
        in_flight: How many of them were in a slow handler when their stop began.
    """

    exit_statuses: list[int | None]
    in_flight: int
    repeats: Repeats

    @property
    def passed(self) -> bool:
        """Whether every stop met a slow handler, was clean, and left no body to be repeated."""
        is_clean = set(self.exit_statuses) == {0} and self.in_flight == len(self.exit_statuses)
        return is_clean and not self.repeats.by_deployment

    def __str__(self) -> str:
        return (
            f"graceful stops: exit statuses {self.exit_statuses}, {self.in_flight} with a slow "
            f"handler in flight; bodies repeated: {self.repeats.by_deployment} by the deployment, "
            f"{self.repeats.by_other_faults} by other faults"
        )


class Rollout:
    """A `Fault` that replaces one process after another, while all handlers are slow.

    Args:
        handler_seconds: For how long a handler goes on after its process has got SIGTERM.
        limit: How many processes to replace, if not all.
    """

    def __init__(self, handler_seconds: float = HANDLER_SECONDS, limit: int | None = None) -> None:
        self._handler_seconds = handler_seconds
        self._limit = limit
        self._exit_statuses: list[int | None] = []
        self._offsets: dict[int, range] = {}  # that were processed meanwhile, by partition

    def __call__(self, run: Harness) -> str:
        first = run.traffic.processed
        (run.folder / DEPLOYING).touch()
        for name in list(run.fleet.members)[: self._limit]:
            self._replace(name, run)
        (run.folder / DEPLOYING).unlink()
        # No other fault begins until all that was in flight is committed.
        run.wait_until_flowing()
        last = run.traffic.processed
        self._offsets = {partition: range(first[partition], last[partition]) for partition in last}
        return "rolling deployment"

    def report(self, folder: Path, stream: Stream = PLAIN) -> RolloutReport:
        """Return the outcome, from the files of a run that has ended."""
        in_flight = len(list(folder.glob(f"*{STOPPED_IN_FLIGHT}")))
        # A batch that loses a key to a copy is rolled back, and a stopping worker reruns nothing.
        deployed = {} if stream.has_resends else self._offsets
        return RolloutReport(self._exit_statuses, in_flight, count_repeats(folder, deployed))

    def _replace(self, name: str, run: Harness) -> None:
        member = run.folder / name
        draft = member.with_suffix(".trap-draft")
        draft.write_text(str(self._handler_seconds))
        draft.rename(member.with_suffix(TRAP))
        run.wait_until(member.with_suffix(TRAPPED).exists, "a slow handler began")
        run.fleet.start()  # it joins the group while the old process is finishing
        self._exit_statuses.append(run.fleet.stop(name))
        run.wait_for_owners()


def count_repeats(folder: Path, deployed: dict[int, range]) -> Repeats:
    """Blame the deployment for each of its offsets that reached the handlers of two processes.

    Within one process, a repeat is the retry of a transaction.
    """
    runs = defaultdict[tuple[int, int], Counter[Path]](Counter)
    for log in folder.glob(f"*{BODIES}"):
        # SIGKILL may have cut the last line short.
        for line in log.read_text().split("\n")[:-1]:
            partition, offset = map(int, line.split())
            runs[partition, offset][log] += 1
    repeated = sum(by_process.total() > 1 for by_process in runs.values())
    by_deployment = sum(
        len(by_process) > 1 and offset in deployed.get(partition, ())
        for (partition, offset), by_process in runs.items()
    )
    return Repeats(by_deployment, repeated - by_deployment)
