"""A chaos test of exactly-once processing.

Consumers are killed, suspended, restarted and added while the network loses MongoDB's replies and
the primary steps down. For a long run that prints its outcome:

    python -m tests.worker.consumer.proof --messages 20000 --consumers 3 --partitions 4 \\
        --way together
"""

from __future__ import annotations

import argparse
import contextlib
import random
import sys
import threading
import time
from collections import Counter
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import bson
from confluent_kafka import ConsumerGroupState
from pymongo import MongoClient
from pymongo.errors import PyMongoError

from saferetry._tools.lab.mongod import Mongod
from tests.suites.chaos.fleet import Fleet
from tests.suites.chaos.harness import Damage, is_balanced
from tests.suites.chaos.numbering import Numbering
from tests.support.broker import Broker, uses_embedded_broker
from tests.support.faults import allow_unfired
from tests.support.proxy import Fault, Proxy
from tests.support.replica_set import ReplicaSet
from tests.worker.consumer.worker import MODES

_POLL_INTERVAL = 6.0  # max.poll.interval.ms, in seconds
_STALL_TIMEOUT = 30.0  # seconds to wait for the next write
_FAULTS = ("killed", "stepdown", "suspended for long", "restarted", "joined", "suspended")
_KAFKA = {
    "session.timeout.ms": 2_000,
    "heartbeat.interval.ms": 500,
    "max.poll.interval.ms": int(_POLL_INTERVAL * 1000),
}


@dataclass
class Outcome:
    """The result of a chaos run.

    Attributes:
        damage: The writes that are absent, repeated or not in offset order.
        lost: The number of missing messages that lie below the stored offset.
        slowest_shutdown: The longest time that a consumer took to exit after SIGTERM, in seconds.
        errors: The last output of each consumer that crashed.
    """

    messages: int
    damage: Damage = field(default_factory=Damage)
    lost: int = 0
    seconds: float = 0.0
    slowest_shutdown: float = 0.0
    errors: list[str] = field(default_factory=list)
    faults: Counter[str] = field(default_factory=Counter)

    @property
    def passed(self) -> bool:
        """Whether all writes were applied once and in order, and no consumer crashed or hung."""
        return self.damage == Damage() and not self.errors and self.slowest_shutdown < 10

    def __str__(self) -> str:
        faults = ", ".join(f"{count} {fault}" for fault, count in sorted(self.faults.items()))
        crashes = "".join(f"\n  crashed: {error}" for error in self.errors)
        return (
            f"{self.messages} messages in {self.seconds:.0f} s, "
            f"slowest shutdown {self.slowest_shutdown:.1f} s: "
            f"{self.damage}, {self.lost} lost; {faults}{crashes}"
        )


class ChaosRun:
    """Starts the servers and consumers, injects faults, and verifies the writes."""

    def __init__(
        self, mode: str, *, consumers: int, partitions: int, nodes: int = 1, seed: int = 1
    ) -> None:
        self._mode = mode
        self._consumer_count = consumers
        self._partitions = partitions
        self._nodes = nodes
        self._random = random.Random(seed)
        self._last_loss_at = 0.0
        # Each fault occurs once, so that a short run covers them all; later ones are random.
        self._faults = iter(_FAULTS)
        # Every run loses two replies to the first write of each partition.
        # These byte strings identify the requests.
        self._to_lose = [
            bson.encode({"partition": each, "offset": 0})[4:-1] for each in range(partitions)
        ] * 2

    def run(self, messages: int, seconds: float) -> Outcome:
        """Produce messages while injecting faults, then verify the resulting writes.

        Args:
            messages: The total number of messages.
            seconds: The period over which they are produced.
        """
        self.outcome = Outcome(messages)
        started_at = time.monotonic()
        with ExitStack() as stack:
            self._start_servers(stack)
            producer = threading.Thread(target=self._produce, args=(messages, seconds))
            producer.start()
            with self._fleet.running(self._consumer_count):
                while producer.is_alive():
                    self._inject_fault()
                self._wait_until_processed(messages)
            self.outcome.errors = self._fleet.errors
            self.outcome.slowest_shutdown = self._fleet.slowest_shutdown
            self.outcome.seconds = time.monotonic() - started_at
            self._verify(messages)
        return self.outcome

    def _start_servers(self, stack: ExitStack) -> None:
        folder = Path(stack.enter_context(TemporaryDirectory(prefix="proof-")))
        self._kafka = stack.enter_context(Broker())
        self._servers = stack.enter_context(ReplicaSet()) if self._nodes > 1 else None
        if self._servers:
            self._proxies = [self._servers.proxy_of(each) for each in self._servers.members]
            self._uri = self._servers.uri
        else:
            self._proxies = [stack.enter_context(Proxy(stack.enter_context(Mongod()).port))]
            self._uri = self._proxies[0].uri()
        self._client = stack.enter_context(MongoClient[dict[str, Any]](self._uri, appName="judge"))
        settings = {"bootstrap.servers": self._kafka.address, "log_level": 0, **_KAFKA}
        self._workload = Numbering(self._mode, settings, self._uri, self._client, folder)
        self._name = self._workload.name
        self._fleet = Fleet(folder, self._workload.command)
        self._kafka.create_topic(self._name, self._partitions)
        for proxy in self._proxies:
            proxy.follow(self._choose_network_fault)

    def _produce(self, messages: int, seconds: float) -> None:
        parts = 20 * max(1, int(seconds))
        for part in range(parts):
            numbers = range(messages * part // parts, messages * (part + 1) // parts)
            for partition in range(self._partitions):
                count = sum(number % self._partitions == partition for number in numbers)
                self._kafka.produce_many(self._name, [b"order"] * count, partition=partition)
            time.sleep(seconds / parts)

    def _choose_network_fault(self, name: str, frame: bytes) -> Fault | None:
        """Lose replies in occasional bursts, since PyMongo's own retry hides a single loss."""
        now = time.monotonic()
        loss_rate = 0.5 if now - self._last_loss_at < 0.05 else 0.004
        if planned := next((fields for fields in self._to_lose if fields in frame), None):
            self._to_lose.remove(planned)
        elif name == "replSetStepDown" or self._random.random() > loss_rate:
            return None
        self._last_loss_at = now
        return Fault("close", on_hit=lambda: self.outcome.faults.update(["lost replies"]))

    # Consumers

    def _wait_for_stable_group(self) -> None:
        """Wait until no rebalance is running or pending.

        The Tansu broker never replaces a group leader that leaves during a rebalance. The group
        state alone is not enough: it stays "stable" while a new consumer starts, and until a dead
        one's session expires. On Apache Kafka, faults occur during rebalances too.
        """
        if not uses_embedded_broker():
            return
        admin = self._kafka.admin
        deadline = time.monotonic() + 2 * _STALL_TIMEOUT
        stable = 0
        while stable < 5:
            self._fleet.replace_exited()
            state = admin.describe_consumer_groups([self._name])[self._name].result().state
            assignments = [self._workload.assignment(name) for name in self._fleet.members]
            if state is ConsumerGroupState.STABLE and is_balanced(assignments, self._partitions):
                stable += 1
            else:
                stable = 0
            assert time.monotonic() < deadline, (
                f"the group does not form: {state}, {assignments}; {self.outcome}"
            )
            time.sleep(0.1)

    def _inject_fault(self) -> None:
        """Inject the next fault."""
        self._fleet.replace_exited()
        fault = next(self._faults, None) or self._random.choice(_FAULTS)
        if fault != "stepdown":
            self._wait_for_stable_group()
        victim = self._random.choice(list(self._fleet.members))
        match fault:
            case "killed":
                self._fleet.kill(victim)
                self._fleet.start()
            case "restarted":
                self._fleet.stop(victim)
                self._fleet.start()
            case "joined" if len(self._fleet.members) == self._consumer_count:
                self._fleet.start()
            case "joined":
                fault = "left"
                self._fleet.stop(victim)
            case "stepdown":
                self._step_down()
            case _:
                with self._fleet.members[victim].pause():
                    time.sleep(1.0 if fault == "suspended" else _POLL_INTERVAL + 1)
        self.outcome.faults[fault] += 1
        time.sleep(self._random.uniform(0.5, 2.5))

    def _step_down(self) -> None:
        if self._servers:
            self._servers.step_down()
        else:
            with contextlib.suppress(PyMongoError):
                self._client.admin.command("replSetStepDown", 1, force=True)

    # Verification

    def _wait_until_processed(self, messages: int) -> None:
        """Wait until all messages have been processed, or processing has stalled."""
        done = 0
        since = time.monotonic()
        while done < messages and time.monotonic() - since < _STALL_TIMEOUT:
            time.sleep(0.2)
            with contextlib.suppress(PyMongoError):
                if (found := self._client[self._name].effects.count_documents({})) > done:
                    done = found
                    since = time.monotonic()
        time.sleep(1)  # let late duplicates arrive

    def _verify(self, messages: int) -> None:
        for proxy in self._proxies:
            proxy.follow(lambda _name, _frame: None)
        allow_unfired()  # the faults are random, and the outcome counts them
        produced = Counter(number % self._partitions for number in range(messages))
        self.outcome.damage = self._workload.verify(produced)
        database = self._client[self._name]
        for document in database.saferetry_progress.find({"_id.partition": {"$exists": True}}):
            next_offset = document.get("next", 0)
            below = {"partition": document["_id"]["partition"], "offset": {"$lt": next_offset}}
            self.outcome.lost += next_offset - len(database.effects.distinct("offset", below))


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.worker.consumer.proof", description=__doc__
    )
    parser.add_argument("--messages", type=int, default=20_000)
    parser.add_argument("--seconds", type=float, default=60, help="how long to produce messages")
    parser.add_argument("--consumers", type=int, default=3)
    parser.add_argument("--partitions", type=int, default=4)
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=1)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument(
        "--way",
        dest="modes",
        choices=MODES,
        action="append",
        help="all by default; plain is the control",
    )
    args = parser.parse_args()
    passed = True
    for mode in args.modes or MODES:
        chaos = ChaosRun(
            mode,
            consumers=args.consumers,
            partitions=args.partitions,
            nodes=args.nodes,
            seed=args.seed,
        )
        outcome = chaos.run(args.messages, args.seconds)
        print(f"{mode}: {outcome}", flush=True)
        passed = passed and (outcome.passed or mode == "plain")
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
