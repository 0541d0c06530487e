"""Consumers that are killed, stopped, ended and joined by others, on a network that loses replies, with a changing primary.

`python -m tests.kafka.proof --messages 20000 --consumers 3 --partitions 4 --way together` prints what was left of it.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from contextlib import ExitStack
from dataclasses import asdict, dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import bson
from confluent_kafka import ConsumerGroupState
from confluent_kafka.admin import AdminClient
from pymongo import MongoClient
from pymongo.errors import PyMongoError

from saferetry._demo.mongod import Mongod
from saferetry._demo.proxy import Proxy, Strike
from tests.kafka.worker import WAYS, Job
from tests.support import random_name
from tests.support.broker import Broker
from tests.support.replica_set import ReplicaSet

_POLL_INTERVAL = 6.0  # seconds that a consumer may stand still
_PATIENCE = 30.0  # seconds without any effect
_FAULTS = ("killed", "lost the primary", "stood still for long", "ended", "joined", "stood still")
_KAFKA = {
    "session.timeout.ms": 2_000,
    "heartbeat.interval.ms": 500,
    "max.poll.interval.ms": int(_POLL_INTERVAL * 1000),
}


@dataclass
class Outcome:
    """What was left.

    Attributes:
        doubles, missing, disordered: messages whose effects are there twice, not at all, or not in the order of offsets.
        lost: those of the missing that count as done.
        slowest_end: seconds that a consumer took at most to obey SIGTERM.
        errors: the last words of consumers that ended by themselves.
    """

    messages: int
    doubles: int = 0
    missing: int = 0
    lost: int = 0
    disordered: int = 0
    seconds: float = 0.0
    slowest_end: float = 0.0
    errors: list[str] = field(default_factory=list)
    faults: Counter[str] = field(default_factory=Counter)

    @property
    def is_right(self) -> bool:
        """Whether each effect is there once and in order, and no consumer had to be started again or killed."""
        return (
            not (self.doubles or self.missing or self.disordered or self.errors)
            and self.slowest_end < 10
        )

    def __str__(self) -> str:
        faults = ", ".join(f"{count} {fault}" for fault, count in sorted(self.faults.items()))
        wrong = f"{self.doubles} doubles, {self.missing} missing ({self.lost} lost), {self.disordered} out of order"
        last = "".join(f"\n  ended by itself: {error}" for error in self.errors)
        times = f"{self.messages} messages in {self.seconds:.0f} s, SIGTERM obeyed in {self.slowest_end:.1f} s"
        return f"{times}: {wrong}; {faults}{last}"


class Proof:
    """Servers, consumers, and what befalls them."""

    def __init__(
        self, way: str, *, consumers: int, partitions: int, nodes: int = 1, seed: int = 1
    ) -> None:
        self._way, self._count, self._partitions, self._nodes = way, consumers, partitions, nodes
        self._random, self._name = random.Random(seed), random_name("proof")
        self._struck = 0.0
        self._faults = iter(
            _FAULTS
        )  # each one once, so that a short run has them too; then at random
        # Every run loses two replies to the first effect of each partition; these are the bytes to look for.
        self._to_lose = [
            bson.encode({"partition": each, "offset": 0})[4:-1] for each in range(partitions)
        ] * 2
        self._consumers: dict[subprocess.Popen[bytes], Path] = {}  # and their logs

    def run(self, messages: int, seconds: float) -> Outcome:
        """Produce messages for so many seconds, under faults, and judge their effects.

        Args:
            messages: how many in all.
            seconds: the time over which they are spread.
        """
        self.outcome = Outcome(messages)
        began = time.monotonic()
        with ExitStack() as stack:
            self._open(stack)
            producer = threading.Thread(target=self._produce, args=(messages, seconds))
            producer.start()
            for _ in range(self._count):
                self._start()
            while producer.is_alive():
                self._disturb()
            producer.join()
            self._wait(messages)
            for consumer in list(self._consumers):
                self._end(consumer)
            self.outcome.seconds = time.monotonic() - began
            self._judge(messages)
        return self.outcome

    def _open(self, stack: ExitStack) -> None:
        self._folder = Path(stack.enter_context(TemporaryDirectory(prefix="proof-")))
        stack.callback(self._kill)
        self._kafka = stack.enter_context(Broker())
        self._kafka.create_topic(self._name, self._partitions)
        self._servers = stack.enter_context(ReplicaSet()) if self._nodes > 1 else None
        if self._servers:
            proxies, self._uri = (
                [self._servers.proxy_of(each) for each in self._servers.members],
                self._servers.uri,
            )
        else:
            proxies = [stack.enter_context(Proxy(stack.enter_context(Mongod()).port))]
            self._uri = proxies[0].uri()
        for proxy in proxies:
            proxy.follow(self._strike)
        self._client = stack.enter_context(MongoClient[dict[str, Any]](self._uri, appName="judge"))
        for name in ("counters", "effects"):
            self._client[self._name].create_collection(name)

    def _produce(self, messages: int, seconds: float) -> None:
        parts = 20 * max(1, int(seconds))
        for part in range(parts):
            numbers = range(messages * part // parts, messages * (part + 1) // parts)
            for partition in range(self._partitions):
                mine = sum(number % self._partitions == partition for number in numbers)
                self._kafka.produce_many(self._name, [b"order"] * mine, partition=partition)
            time.sleep(seconds / parts)

    def _strike(self, name: str, frame: bytes) -> Strike | None:
        """Lose a reply now and then, and often the next ones too: the driver's own second attempt would hide it."""
        now = time.monotonic()
        if planned := next((fields for fields in self._to_lose if fields in frame), None):
            self._to_lose.remove(planned)
        elif name == "replSetStepDown" or self._random.random() > (
            0.5 if now - self._struck < 0.05 else 0.004
        ):
            return None
        self._struck = now
        return Strike("close", on_hit=lambda: self.outcome.faults.update(["lost replies"]))

    # Consumers

    def _start(self) -> None:
        log = self._folder / f"{time.monotonic()}.log"
        assignment = log.with_suffix(".assignment")
        assignment.write_text("[]")
        kafka = {"bootstrap.servers": self._kafka.address, "log_level": 0, **_KAFKA}
        job = Job(self._way, self._name, self._uri, kafka, str(assignment))
        with log.open("wb") as output:
            command = [sys.executable, "-m", "tests.kafka.worker", json.dumps(asdict(job))]
            self._consumers[subprocess.Popen(command, stdout=output, stderr=output)] = log

    def _end(self, consumer: subprocess.Popen[bytes]) -> None:
        """End a consumer as a deployment does."""
        began = time.monotonic()
        consumer.terminate()
        try:
            consumer.wait(30)
        except subprocess.TimeoutExpired:
            consumer.kill()
        self.outcome.slowest_end = max(self.outcome.slowest_end, time.monotonic() - began)
        log = self._consumers.pop(consumer)
        if consumer.wait() not in (0, -signal.SIGTERM):  # by the signal: it was not yet at work
            self.outcome.errors.append(log.read_text().strip().rpartition("\n")[2])

    def _settle(self) -> None:
        """Wait until no rebalance is running or pending: Tansu never replaces a group leader that leaves during one.

        The broker's state is not enough. It stays "stable" while a new consumer starts, and until a dead one's session expires.
        On a broker named in KAFKA, faults strike during rebalances too.
        """
        if os.environ.get("KAFKA"):
            return
        admin = AdminClient({"bootstrap.servers": self._kafka.address})
        deadline = time.monotonic() + 2 * _PATIENCE
        stable = 0
        while stable < 5:
            self._replace_the_exited()
            state = admin.describe_consumer_groups([self._name])[self._name].result().state
            assignments = [
                json.loads(log.with_suffix(".assignment").read_text())
                for log in self._consumers.values()
            ]
            is_complete = sorted(itertools.chain(*assignments)) == list(range(self._partitions))
            is_balanced = max(map(len, assignments)) - min(map(len, assignments)) <= 1
            stable = (
                stable + 1
                if state is ConsumerGroupState.STABLE and is_complete and is_balanced
                else 0
            )
            assert time.monotonic() < deadline, (
                f"the group does not form: {state}, {assignments}; {self.outcome}"
            )
            time.sleep(0.1)

    def _replace_the_exited(self) -> None:
        for consumer in [each for each in self._consumers if each.poll() is not None]:
            self._end(consumer)
            self._start()

    def _kill(self) -> None:
        for consumer in self._consumers:
            consumer.kill()

    def _disturb(self) -> None:
        """Let one thing happen."""
        self._replace_the_exited()
        fault = next(self._faults, None) or self._random.choice(_FAULTS)
        if fault != "lost the primary":
            self._settle()
        victim = self._random.choice(list(self._consumers))
        match fault:
            case "killed":
                del self._consumers[victim]
                victim.kill()
                victim.wait()
                self._start()
            case "ended":
                self._end(victim)
                self._start()
            case "joined" if len(self._consumers) == self._count:
                self._start()
            case "joined":
                fault = "left"
                self._end(victim)
            case "lost the primary":
                self._step_down()
            case _:
                victim.send_signal(signal.SIGSTOP)
                time.sleep(1.0 if fault == "stood still" else _POLL_INTERVAL + 1)
                victim.send_signal(signal.SIGCONT)
        self.outcome.faults[fault] += 1
        time.sleep(self._random.uniform(0.5, 2.5))

    def _step_down(self) -> None:
        if self._servers:
            self._servers.step_down()
        else:
            with contextlib.suppress(PyMongoError):
                self._client.admin.command("replSetStepDown", 1, force=True)

    # What is left

    def _wait(self, messages: int) -> None:
        """Wait until all is done, or nothing has been for long."""
        done, since = 0, time.monotonic()
        while done < messages and time.monotonic() - since < _PATIENCE:
            time.sleep(0.2)
            with contextlib.suppress(PyMongoError):
                if (found := self._client[self._name].effects.count_documents({})) > done:
                    done, since = found, time.monotonic()
        time.sleep(1)  # for what may come twice

    def _judge(self, messages: int) -> None:
        found = Counter[tuple[int, int]]()
        for effect in self._client[self._name].effects.find():
            found[effect["partition"], effect["offset"]] += 1
            self.outcome.disordered += effect["offset"] != effect["number"]
        self.outcome.doubles = found.total() - len(found)
        self.outcome.missing = messages - len(found)
        for place in self._client[self._name].saferetry_progress.find(
            {"_id.partition": {"$exists": True}}
        ):
            partition, next_ = place["_id"]["partition"], place.get("next", 0)
            self.outcome.lost += next_ - sum(
                at == partition and offset < next_ for at, offset in found
            )


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.kafka.proof", description=__doc__)
    parser.add_argument("--messages", type=int, default=20_000)
    parser.add_argument("--seconds", type=float, default=60, help="in which they are produced")
    parser.add_argument("--consumers", type=int, default=3)
    parser.add_argument("--partitions", type=int, default=4)
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=1)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument(
        "--way", choices=WAYS, action="append", help="all by default; plain is the control"
    )
    given = parser.parse_args()
    is_right = True
    for way in given.way or WAYS:
        proof = Proof(
            way,
            consumers=given.consumers,
            partitions=given.partitions,
            nodes=given.nodes,
            seed=given.seed,
        )
        outcome = proof.run(given.messages, given.seconds)
        print(f"{way}: {outcome}", flush=True)
        is_right = is_right and (outcome.is_right or way == "plain")
    return 0 if is_right else 1


if __name__ == "__main__":
    sys.exit(main())
