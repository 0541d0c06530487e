"""Takes a program of the page "Keep your loop" through one fault after another.

Each consumer reaches MongoDB through a proxy of its own, which holds a chosen command or its reply
until the fault is in place. Every step waits for what it observes, so load only slows a run down.

The faults are lost replies, a refused write, SIGKILL, a rebalance between the two commits, and
SIGSTOP. The page's plain loop is the control, and must double messages.
"""

from __future__ import annotations

import json
import re
import shutil
import signal
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeVar

from confluent_kafka import Consumer, ConsumerGroupState, KafkaError, KafkaException, TopicPartition
from confluent_kafka.admin import MemberDescription
from pymongo.database import Database

from tests.suites.chaos.fleet import Fleet
from tests.suites.chaos.harness import Damage
from tests.support import Fault, Proxy, eventually, fail_command
from tests.support.broker import Broker
from tests.support.faults import allow_unfired
from tests.support.manual import BLOCK, ROOT

_BLOCKS = BLOCK.findall((ROOT / "docs/existing-consumer.md").read_text(encoding="utf-8"))
_FRAMEWORK_BLOCKS = BLOCK.findall((ROOT / "docs/frameworks.md").read_text(encoding="utf-8"))
PROGRAMS = {title: text for language, title, text in _BLOCKS if language == "python" and title}
PROGRAMS |= {title: text for _, title, text in _FRAMEWORK_BLOCKS if title.startswith("faststream")}
# These cannot run alone.
THREAD_RECIPE = PROGRAMS.pop("consumer_thread.py")
ON_FAILURE_RECIPE = PROGRAMS.pop("store_failure.py")
TAKEOVER_RECIPE = PROGRAMS.pop("takeover.py")
DECODER_RECIPE = PROGRAMS.pop("faststream_decoder.py")
_VARIABLES = [
    variable
    for language, _, text in _BLOCKS
    if language == "sh"
    for variable in re.findall(r"^export (\S+)", text, re.MULTILINE)
]
_BATCH_VARIABLES = [each for each in _VARIABLES if "MAX_POLL_RECORDS" not in each]

_PARTITIONS = 4
_SINGLE_MESSAGE_DIVISOR = 25  # a loop with a call for each message gets that many times fewer
_TIMEOUT = 120.0  # seconds for each thing that is awaited
_UNAUTHORIZED = 13
_COORDINATOR_IS_STARTING = (
    KafkaError.NOT_COORDINATOR,
    KafkaError.COORDINATOR_NOT_AVAILABLE,
    KafkaError.COORDINATOR_LOAD_IN_PROGRESS,
)
# By default, Kafka waits up to 45 seconds for a member that has died.
_SESSION = {"session.timeout.ms": 4_000, "heartbeat.interval.ms": 500}

T = TypeVar("T")


def kafka_replacements(
    program: str, address: str, name: str, session: dict[str, int]
) -> dict[str, str]:
    """Return the edits that give a program its broker, topic, group and session times."""
    replacements = {"localhost:9092": address, '"payments"': repr(name)}
    if '"group.id"' in program:
        replacements['"group.id": "billing"'] = f'"group.id": {name!r}, **{session}'
    else:
        keywords = ", ".join(f"{key.replace('.', '_')}={ms}" for key, ms in session.items())
        replacements['group_id="billing"'] = f"group_id={name!r}, {keywords}"
    return replacements


def _is_bulk_write(name: str, _frame: bytes) -> bool:
    return name == "update"


def _takes_effect(name: str, frame: bytes) -> bool:
    return name == "commitTransaction" or (name == "update" and b"autocommit" not in frame)


@dataclass
class Trap:
    """Holds the first command that matches, or else its reply, until `released` is set."""

    matches: Callable[[str, bytes], bool]
    holds_reply: bool
    victim: str = ""
    released: threading.Event = field(default_factory=threading.Event)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def fault_for(self, member: str, name: str, frame: bytes) -> Fault | None:
        if not self.matches(name, frame):
            return None
        return Fault("delay_reply" if self.holds_reply else "delay", 0, lambda: self._hold(member))

    def _hold(self, member: str) -> None:
        with self._lock:
            if self.victim:
                return
            self.victim = member
        self.released.wait()


class GroupObserver:
    """Looks at the consumer group that has the name of its topic."""

    def __init__(self, kafka: Broker, name: str, partitions: int) -> None:
        self._kafka = kafka
        self._name = name
        self._partitions = partitions
        # It never subscribes, and so is no member of the group.
        self._consumer = Consumer({"bootstrap.servers": kafka.address, "group.id": name})

    def close(self) -> None:
        self._consumer.close()

    def describe(self) -> tuple[ConsumerGroupState, list[MemberDescription]]:
        group = self._kafka.admin.describe_consumer_groups([self._name])[self._name].result()
        return group.state, group.members

    def has_coordinator(self) -> bool:
        """A new broker names the group's coordinator before that is ready to answer."""
        try:
            self.committed()
        except KafkaException as error:
            if error.args[0].code() not in _COORDINATOR_IS_STARTING:
                raise
            return False
        return True

    def committed(self) -> int:
        """Return the sum of the group's offsets.

        The admin client's `list_consumer_group_offsets` would crash the process if the broker has
        no group coordinator yet.
        """
        partitions = [TopicPartition(self._name, each) for each in range(self._partitions)]
        return sum(max(0, each.offset) for each in self._consumer.committed(partitions, _TIMEOUT))


@dataclass
class Outcome:
    """The result of a run. A fault that does not happen fails the run before it has one.

    Attributes:
        damage: The messages whose increment is absent or repeated at the end.
        doubled_by: For each fault, how many repeated increments it added.
        lost_replies: The replies that were dropped after the server had succeeded, by command.
        bulk_writes: How many were sent, repeats included.
        errors: The last output of each consumer that exited unexpectedly.
    """

    damage: Damage = field(default_factory=Damage)
    doubled_by: dict[str, int] = field(default_factory=dict)
    lost_replies: Counter[str] = field(default_factory=Counter)
    bulk_writes: int = 0
    errors: list[str] = field(default_factory=list)


class RecipeRun:
    """Runs one program. Each message credits one cent to an account of its own.

    Args:
        program: The source code, in which only addresses, names and the session timeout change.
        kafka: The broker.
        port: The port of mongod.
        database: An empty database on a plain client. The topic and the group get its name.
        folder: Where the consumers' files are written.
    """

    def __init__(
        self, program: str, kafka: Broker, port: int, database: Database, folder: Path
    ) -> None:
        self._program = program
        self._takes_batches = "for message in consumer:" not in program
        self._kafka = kafka
        self._port = port
        self._database = database
        self._name = database.name
        self._folder = folder
        self._fleet = Fleet(folder, self._command)
        self._proxies = ExitStack()
        self._group = GroupObserver(kafka, self._name, _PARTITIONS)
        self._trap: Trap | None = None
        self._produced = 0
        self._invalid = 0
        self._replies_to_lose = 2  # of each command, because PyMongo's own retry hides one loss
        self._outcome = Outcome(errors=self._fleet.errors)

    def run(self) -> Outcome:
        """Produce messages during each fault, and count their effects.

        A loop over batches gets 5,000 messages in all, and a loop over single ones gets 200.
        """
        self._kafka.create_topic(self._name, _PARTITIONS)
        faults = {
            "lost replies": self._lose_replies,
            "failed batch": self._fail_a_batch,
            "kill after the write": lambda: self._kill_after(_is_bulk_write),
            "kill after the commit": lambda: self._kill_after(_takes_effect),
            "join": self._join,
            "expulsion": self._expel,
        }
        with closing(self._group), self._proxies, self._fleet.running(1):
            self._wait_for("the group's coordinator", self._group.has_coordinator)
            for name, inject in faults.items():
                inject()
                self._wait_until_committed()
                before = self._outcome.damage
                self._outcome.damage = self._measure_damage()
                self._outcome.doubled_by[name] = self._outcome.damage.doubled - before.doubled
        self._outcome.damage = self._measure_damage()
        return self._outcome

    def run_with_failures(self, invalid: list[bytes]) -> Outcome:
        """Produce these invalid messages, and then valid ones, for one of which MongoDB fails."""
        self._kafka.create_topic(self._name, _PARTITIONS)
        self._kafka.produce_many(self._name, invalid, partition=0)
        self._invalid = len(invalid)
        self._replies_to_lose = 0
        with closing(self._group), self._proxies, self._fleet.running(1):
            self._wait_for("the group's coordinator", self._group.has_coordinator)
            self._fail_a_batch()
            self._wait_until_committed()
        self._outcome.damage = self._measure_damage()
        return self._outcome

    # Faults

    def _lose_replies(self) -> None:
        """`_choose_fault` drops the first replies of a run."""
        self._produce(1_200)

    def _fail_a_batch(self) -> None:
        """Make one call raise. A loop then exits and is restarted; FastStream goes on."""
        ((member, process),) = self._fleet.members.items()
        client = self._database.client
        with fail_command(
            client, app_name=member, commands=["update"], times=1, errorCode=_UNAUTHORIZED
        ):
            self._produce(800)
            eventually(lambda: process.exit_status or self._committed() == self._produced, _TIMEOUT)
        assert "Unauthorized" in (self._folder / f"{member}.log").read_text(), process.log_tail()
        if process.exit_status:
            self._fleet.kill(member)
            self._fleet.start()

    def _kill_after(self, matches: Callable[[str, bytes], bool]) -> None:
        """Kill the consumer before it gets a reply. Its successor polls a longer batch."""
        committed = self._produced
        with self._holding(matches, holds_reply=True, messages=200) as victim:
            process = self._fleet.members[victim]
            self._fleet.kill(victim)
        assert process.exit_status == -signal.SIGKILL
        assert self._committed() == committed, "the batch will not be delivered again"
        self._produce(400)
        self._fleet.start()

    def _join(self) -> None:
        """Start a rebalance between a batch's commit in MongoDB and its commit in Kafka."""
        with self._holding(_takes_effect, holds_reply=True, messages=600):
            self._fleet.start()
            self._wait_for("a second member", lambda: len(self._group.describe()[1]) == 2)
        self._wait_until_shared_by(2)

    def _expel(self) -> None:
        """Suspend a consumer as it writes a batch, until the other has processed that batch too."""
        with (
            self._holding(_is_bulk_write, holds_reply=False, messages=600) as victim,
            self._fleet.members[victim].pause(),
        ):
            self._wait_until_shared_by(1)
            self._wait_until_committed()
        self._wait_until_shared_by(2)
        # To commit its share of these, the victim must have finished its old batch.
        self._produce(600)

    @contextmanager
    def _holding(
        self, matches: Callable[[str, bytes], bool], *, holds_reply: bool, messages: int
    ) -> Iterator[str]:
        """Produce messages, and yield the consumer whose command or reply is being held."""
        trap = self._trap = Trap(matches, holds_reply)
        try:
            self._produce(messages)
            yield self._wait_for("a command to hold", lambda: trap.victim)
        finally:
            self._trap = None
            trap.released.set()

    def _choose_fault(self, member: str, name: str, frame: bytes) -> Fault | None:
        self._outcome.bulk_writes += _is_bulk_write(name, frame)
        lost = self._outcome.lost_replies
        if name in ("update", "commitTransaction") and lost[name] < self._replies_to_lose:
            return Fault("close", on_hit=lambda: lost.update([name]))
        trap = self._trap
        return trap.fault_for(member, name, frame) if trap else None

    # Consumers and messages

    def _command(self, member: str) -> list[str]:
        proxy = self._proxies.enter_context(Proxy(self._port))
        proxy.follow(lambda name, frame: self._choose_fault(member, name, frame))
        allow_unfired()  # not every run asks for a network fault
        replacements = {
            "mongodb://localhost:27017/shop?replicaSet=rs0": proxy.uri(self._name, appName=member),
            "mongodb://localhost:27017/shop": proxy.uri(self._name, appName=member),
            **kafka_replacements(self._program, self._kafka.address, self._name, _SESSION),
        }
        program = self._program
        for old, new in replacements.items():
            program = program.replace(old, new)
        assert "localhost" not in program
        file = self._folder / member / "consumer.py"
        file.parent.mkdir()
        file.write_text(program, encoding="utf-8")
        variables = _BATCH_VARIABLES if self._takes_batches else _VARIABLES
        return [shutil.which("env"), *variables, sys.executable, str(file)]

    def _produce(self, count: int) -> None:
        if not self._takes_batches:
            count //= _SINGLE_MESSAGE_DIVISOR
        numbers = range(self._produced, self._produced + count)
        for partition in range(_PARTITIONS):
            payments = [
                json.dumps({"account": str(number), "cents": 1}).encode()
                for number in numbers[partition::_PARTITIONS]
            ]
            self._kafka.produce_many(self._name, payments, partition=partition)
        self._produced += count

    # Observations

    def _wait_for(self, what: str, observe: Callable[[], T]) -> T:
        def observe_while_running() -> T:
            for process in self._fleet.members.values():
                process.check_running()
            return observe()

        try:
            return eventually(observe_while_running, _TIMEOUT, interval=0.1)
        except AssertionError as exc:
            logs = "\n\n".join(process.log_tail() for process in self._fleet.members.values())
            exc.add_note(f"Waited for {what}, with {self._outcome}\n{logs}")
            raise

    def _wait_until_committed(self) -> None:
        self._wait_for("a lag of 0", lambda: self._committed() == self._produced)

    def _wait_until_shared_by(self, size: int) -> None:
        def is_shared() -> bool:
            state, members = self._group.describe()
            shares = [len(member.assignment.topic_partitions) for member in members]
            return state is ConsumerGroupState.STABLE and shares == [_PARTITIONS // size] * size

        self._wait_for(f"a stable group of {size}", is_shared)

    def _committed(self) -> int:
        """Return the sum of the group's offsets, less the invalid messages."""
        return self._group.committed() - self._invalid

    def _measure_damage(self) -> Damage:
        found = Counter({each["_id"]: each["cents"] for each in self._database.accounts.find()})
        expected = Counter(map(str, range(self._produced)))
        return Damage(missing=(expected - found).total(), doubled=(found - expected).total())
