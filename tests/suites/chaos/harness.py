"""Strikes a service with one fault after another while messages flow, and reports the outcome.

The harness knows neither what the service does with a message nor how MongoDB is deployed: a
`Workload` supplies the former, and the list of faults the latter.
"""

from __future__ import annotations

import itertools
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import astuple, dataclass
from pathlib import Path
from typing import Protocol

from tests.suites.chaos.fleet import Fleet
from tests.suites.chaos.traffic import PARTITIONS, Traffic, ValueAt, offset_as_text
from tests.support.broker import Broker

CONSUMERS = 3
# All durations are in seconds.
_STALL_TIMEOUT = 55.0  # below the minute after which MongoDB frees a dead consumer's locks itself
_WAIT_TIMEOUT = 300.0


@dataclass(frozen=True)
class Damage:
    """The numbers of messages whose effect is absent, repeated or misplaced."""

    missing: int = 0
    doubled: int = 0
    out_of_order: int = 0

    def __bool__(self) -> bool:
        return any(astuple(self))

    def __str__(self) -> str:
        return f"{self.missing} missing, {self.doubled} doubled, {self.out_of_order} out of order"


class Workload(Protocol):
    """A service that consumes the topic `name` in the consumer group `name`."""

    name: str

    def command(self, member: str) -> list[str]:
        """Return the command line of the process with this name."""

    def assignment(self, member: str) -> list[int]:
        """Return the partitions that a process believes it owns."""

    def is_mid_transaction(self, member: str) -> bool:
        """Return whether a process has an open MongoDB transaction."""

    def progress(self) -> Counter[int]:
        """Return how many messages of each partition have had their final effect."""

    def verify(self, produced: Counter[int]) -> Damage:
        """Compare the effects with the number of messages in each partition."""

    def omissions(self) -> list[str]:
        """Describe what the run was meant to exercise, but has not."""


# Causes a fault, repairs the deployment, and returns a description of what happened.
Fault = Callable[["Harness"], str]


@dataclass(frozen=True)
class Strike:
    """One fault, and the traffic from its start until the service had caught up."""

    fault: str
    seconds: float
    processed: int
    longest_pause: float

    def __str__(self) -> str:
        return (
            f"{self.fault}: {self.processed} messages in {self.seconds:.0f} s, "
            f"longest pause {self.longest_pause:.1f} s"
        )


@dataclass(frozen=True)
class Report:
    """The outcome of a run. `errors` describes stalls, exits, failed calls and omissions."""

    messages: int
    damage: Damage
    strikes: list[Strike]
    errors: list[str]

    @property
    def passed(self) -> bool:
        """Whether each message took effect once and in order, and nothing else went wrong."""
        return not self.damage and not self.errors

    def __str__(self) -> str:
        summary = f"{self.messages} messages: {self.damage}, {len(self.errors)} other errors"
        return "\n  ".join([summary, *map(str, self.strikes), *self.errors])


class StallError(Exception):
    """The service has not recovered from a fault."""


class Harness:
    """One run of a workload. Faults act on its attributes, and the logs go to `folder`."""

    def __init__(
        self, kafka: Broker, workload: Workload, folder: Path, value_at: ValueAt = offset_as_text
    ) -> None:
        kafka.create_topic(workload.name, PARTITIONS)
        self.kafka = kafka
        self.workload = workload
        self.folder = folder
        self.errors: list[str] = []  # what faults have found wrong
        self.fleet = Fleet(folder, workload.command)
        self.traffic = Traffic(
            kafka.address, workload.name, PARTITIONS, workload.progress, value_at
        )

    def run(
        self, messages: int, faults: Sequence[Fault], is_idle: Callable[[], bool] = lambda: True
    ) -> Report:
        """Spread at least `messages` messages evenly over the faults, and then await `is_idle`."""
        strikes = []
        stalls = []
        with self.fleet.running(CONSUMERS), self.traffic.watched():
            try:
                with self.traffic.flowing():
                    self._wait_for_recovery()
                    for number, fault in enumerate(faults, start=1):
                        self.traffic.quota = messages * number // len(faults)
                        strikes.append(self._strike(fault))
                self.wait_until(lambda: self.traffic.processed >= self.traffic.produced, "the end")
                self.wait_until(is_idle, "the service became idle")
            except StallError as exc:
                stalls.append(str(exc))
        produced = self.traffic.produced
        damage = self.workload.verify(produced)
        errors = [*stalls, *self.fleet.errors, *self.errors, *self.workload.omissions()]
        return Report(produced.total(), damage, strikes, errors)

    def wait_until(self, condition: Callable[[], object], goal: str) -> None:
        """Wait for a condition, and raise `StallError` if a partition stalls or time runs out."""
        deadline = time.monotonic() + _WAIT_TIMEOUT
        while self.traffic.longest_pause < _STALL_TIMEOUT and time.monotonic() < deadline:
            self.fleet.replace_exited()
            if condition():
                return
            time.sleep(0.1)
        backlog = dict(self.traffic.produced - self.traffic.processed)
        logs = "".join(f"\n{name}: {each.log_tail()}" for name, each in self.fleet.members.items())
        raise StallError(f"stalled before {goal}: backlog {backlog}, owners {self.owners()}{logs}")

    def wait_until_flowing(self) -> None:
        """Wait until every partition has processed a message that is produced from now on."""
        goal = self.traffic.sent() + Counter(range(PARTITIONS))
        self.wait_until(lambda: self.traffic.processed >= goal, "every partition advanced")

    def wait_for_owners(self, without: str | None = None) -> None:
        """Wait until the fleet's members, except `without`, have equal shares of the partitions."""
        self.wait_until(lambda: is_balanced(self.owners(without), PARTITIONS), "the rebalance")

    def owners(self, without: str | None = None) -> list[list[int]]:
        """Return the partitions of each member, except `without`."""
        # Kafka is not asked: librdkafka can abort if it describes a group while brokers restart.
        return [self.workload.assignment(name) for name in self.fleet.members if name != without]

    def _strike(self, fault: Fault) -> Strike:
        # Strike at full flow, a tenth of the way into the fault's share of the messages.
        goal = 0.9 * self.traffic.processed.total() + 0.1 * self.traffic.quota
        self.wait_until(lambda: self.traffic.processed.total() >= goal, "the next fault")
        self.traffic.longest_pause = 0.0
        processed_before = self.traffic.processed.total()
        started_at = time.monotonic()
        description = fault(self)
        self._wait_for_recovery()
        return Strike(
            description,
            seconds=time.monotonic() - started_at,
            processed=self.traffic.processed.total() - processed_before,
            longest_pause=self.traffic.longest_pause,
        )

    def _wait_for_recovery(self) -> None:
        self.wait_for_owners()
        self.wait_until_flowing()


def is_balanced(assignments: list[list[int]], partitions: int) -> bool:
    """Return whether each partition has one owner, and the shares are as equal as they can be."""
    is_complete = sorted(itertools.chain(*assignments)) == list(range(partitions))
    return is_complete and max(map(len, assignments)) - min(map(len, assignments)) <= 1
