"""Takes a consumer of the page "Frameworks" through one fault after another.

The program is the page's text, in which only addresses, names and times change. A process that
exits is replaced, as a platform would do. Each fault fails the test unless it has really struck,
and every step waits for what it observes, so load only slows a run down.
"""

from __future__ import annotations

import re
import shutil
import signal
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Self, TypeVar

from pymongo.database import Database

from tests.suites.chaos.fleet import Fleet
from tests.suites.chaos.harness import Damage
from tests.support import Fault, Mongod, Proxy, eventually
from tests.support.faults import allow_unfired
from tests.support.manual import BLOCK, ROOT
from tests.worker.consumer.recipe_proof import Trap

ENVIRONMENTS = ROOT / ".out/frameworks"
TIMEOUT = 120.0  # seconds for each thing that is awaited
ROUND = 20  # messages

_DOCUMENTED_URI = "mongodb://localhost:27017/shop?replicaSet=rs0&socketTimeoutMS=10000"
_LOSSES = 2  # of each command's reply, because PyMongo's own retry hides one
_CRASH_LOOP = 10  # exits
_RAISED_IN_OUTAGE = re.compile(r"^(pymongo|saferetry)\.[\w.]+: .*127\.0\.0\.1", re.MULTILINE)

T = TypeVar("T")


def recipe(title: str, page: str | None = None) -> str:
    """Return a program of the page, or of another version of it."""
    page = page or (ROOT / "docs/frameworks.md").read_text(encoding="utf-8")
    (program,) = (text for _, name, text in BLOCK.findall(page) if name == title)
    return program


def edited(program: str, replacements: Mapping[str, str]) -> str:
    """Replace pieces of a program, each of which must be there."""
    for old, new in replacements.items():
        assert old in program, f"the program no longer has {old!r}"
        program = program.replace(old, new)
    return program


def on_plain_pymongo(program: str) -> str:
    """Return the program without its handler, and with PyMongo's client."""
    program = re.sub(r"^(shop = App\(|@shop\.once\().*\n", "", program, flags=re.MULTILINE)
    return edited(program, {"from saferetry import App, ": "from pymongo import "})


def _takes_effect(name: str, frame: bytes) -> bool:
    return name == "commitTransaction" or (name == "insert" and b"autocommit" not in frame)


@dataclass(frozen=True)
class Site:
    """A MongoDB that a run may kill, an empty database on a plain client, and a folder."""

    mongod: Mongod
    database: Database
    folder: Path


class Run(ABC):
    """A context manager that runs one program, which must store each message's orders once.

    Attributes:
        name: The name of the database, and of the topic and group or the queue.
        budget_ms: The retry budget of the next consumer that starts. By default it is the longest
            that the manual suggests, so that no call gives up while a test holds its reply.
        exits: The status of each consumer that has exited by itself.
    """

    environment: str
    orders_per_message = 1

    def __init__(self, program: str, site: Site) -> None:
        self.name = site.database.name
        self.budget_ms = 270_000
        self.exits: dict[str, int] = {}
        self.produced = 0
        self.fleet = Fleet(site.folder, self._command)
        self._program = program
        self._site = site
        self._stack = ExitStack()
        self._trap: Trap | None = None
        self._replies_to_lose: Counter[str] = Counter()
        self._writers: set[str] = set()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exc_info: object) -> None:
        for member in list(self.fleet.members):
            self.kill(member)
        self._stack.close()

    # What differs between brokers and frameworks

    @abstractmethod
    def adapt(self, program: str, member: str) -> str:
        """Return the program with the broker's address, and this run's names and times."""

    @abstractmethod
    def send(self, items: list[str]) -> None:
        """Send a message for each item."""

    @abstractmethod
    def unacknowledged(self) -> int:
        """Return how many messages a new consumer would be given."""

    @abstractmethod
    def consumers(self) -> int:
        """Return how many consumers the broker knows."""

    def launch(self, file: Path) -> list[str]:
        """Return the command line that runs the program."""
        return [str(ENVIRONMENTS / self.environment / "bin/python"), str(file)]

    def begin(self) -> None:
        """Start the first consumer, and wait until it has stored what was there before it."""
        self.produce()
        self.fleet.start()
        self.wait_until_stored()

    def kill(self, member: str) -> None:
        self.fleet.kill(member)

    # Faults

    def meet_all_faults(self) -> Damage:
        self.begin_with_an_outage()
        self.lose_replies()
        self.kill_after_a_commit()
        self.join_after_a_commit()
        return self.finish()

    def begin_with_an_outage(self) -> None:
        self.begin_with_a_failed_call()
        self.wait_until_acknowledged()

    def begin_with_a_failed_call(self) -> None:
        """Kill MongoDB under the first consumer, until a call has used up its budget."""
        with self.short_budget():
            self.begin()
            self.wait_until_acknowledged()
        with self.outage():
            self.produce()
            self.wait_until_a_call_raises()

    def lose_replies(self) -> None:
        """Drop replies to an insert and to a commit, after the server has run them."""
        self._replies_to_lose.update(insert=_LOSSES, commitTransaction=_LOSSES)
        self.produce()
        self.wait_until_acknowledged()
        assert not +self._replies_to_lose

    def kill_after_a_commit(self) -> None:
        """Kill the consumer between MongoDB's commit and the broker's acknowledgement."""
        with self._holding_a_commit() as victim:
            process = self.fleet.members[victim]
            self.kill(victim)
        assert process.exit_status == -signal.SIGKILL
        self._check_that_stored_messages_are_unacknowledged()
        self.produce()  # so that the successor's batch is another one
        self.fleet.start()
        self.wait_until_acknowledged()

    def join_after_a_commit(self) -> None:
        """Add a consumer at that same point, and go on until it has done some of the work."""
        self.wait_for("a single consumer", lambda: self.consumers() == 1)
        with self._holding_a_commit():
            self._writers.clear()
            self.fleet.start()
            self.wait_for("a second consumer", lambda: self.consumers() == 2)
            self._check_that_stored_messages_are_unacknowledged()

        def have_both_written() -> bool:
            self.produce()
            self.wait_until_stored()
            return len(self._writers & self.fleet.members.keys()) == 2

        self.wait_for("a write by each consumer", have_both_written)

    @contextmanager
    def short_budget(self, milliseconds: int = 5_000) -> Iterator[None]:
        """Give this budget to the consumers that start within the context."""
        usual, self.budget_ms = self.budget_ms, milliseconds
        yield
        self.budget_ms = usual

    @contextmanager
    def outage(self) -> Iterator[None]:
        """Kill MongoDB, which keeps all that the test has seen in it, and restart it on exit."""
        self._site.database.client.admin.command("fsync")
        self._site.mongod.kill()
        try:
            yield
        finally:
            self._site.mongod.restart()

    @contextmanager
    def _holding_a_commit(self) -> Iterator[str]:
        """Produce messages, and yield the consumer that waits for the reply to their commit."""
        trap = self._trap = Trap(_takes_effect, holds_reply=True)
        try:
            self.produce()
            yield self.wait_for("a commit to hold", lambda: trap.victim)
        finally:
            self._trap = None
            trap.released.set()

    def _check_that_stored_messages_are_unacknowledged(self) -> None:
        assert self.unacknowledged() > self.produced - len(self.stored())

    def _choose_fault(self, member: str, name: str, frame: bytes) -> Fault | None:
        if _takes_effect(name, frame):
            self._writers.add(member)
        if self._replies_to_lose[name] > 0:
            return Fault("close", on_hit=lambda: self._replies_to_lose.subtract([name]))
        trap = self._trap
        return trap.fault_for(member, name, frame) if trap else None

    # Consumers and messages

    def produce(self, count: int = ROUND) -> None:
        self.send([str(number) for number in range(self.produced, self.produced + count)])
        self.produced += count

    def write_program(self, member: str) -> Path:
        """Write a consumer's program, which reaches MongoDB through a proxy of its own."""
        proxy = self._stack.enter_context(Proxy(self._site.mongod.port))
        proxy.follow(lambda name, frame: self._choose_fault(member, name, frame))
        allow_unfired()  # not every run asks for a network fault
        uri = proxy.uri(
            self.name,
            socketTimeoutMS=int(TIMEOUT * 1000),
            serverSelectionTimeoutMS=self.budget_ms,
        )
        program = self.adapt(edited(self._program, {_DOCUMENTED_URI: uri}), member)
        assert "localhost" not in program
        file = self._site.folder / member / "consumer.py"
        file.parent.mkdir()
        file.write_text(program, encoding="utf-8")
        return file

    def _command(self, member: str) -> list[str]:
        variables = [f"SAFERETRY_HANDLER_RETRY_MS={self.budget_ms}", "PYTHONUNBUFFERED=1"]
        return [shutil.which("env"), *variables, *self.launch(self.write_program(member))]

    # Observations

    def log(self, member: str) -> str:
        return (self._site.folder / f"{member}.log").read_text(errors="replace")

    def stored(self) -> Counter[str]:
        return Counter(order["item"] for order in self._site.database.orders.find())

    def wait_for(self, what: str, observe: Callable[[], T]) -> T:
        """Wait for a true value, and meanwhile replace each consumer that exits."""

        def observe_and_supervise() -> T:
            if value := observe():
                return value
            for member, process in list(self.fleet.members.items()):
                if process.exit_status is not None:
                    self.exits[member] = process.exit_status
                    self.kill(member)
                    assert len(self.exits) < _CRASH_LOOP
                    self.fleet.start()
            return value

        try:
            return eventually(observe_and_supervise, TIMEOUT, interval=0.1)
        except AssertionError as exc:
            members = [*list(self.exits)[-1:], *self.fleet.members]
            logs = "\n\n".join(self.log(member)[-3_000:] for member in members)
            exc.add_note(f"Waited for {what}, after {len(self.exits)} exits\n{logs}")
            raise

    def wait_until_a_call_raises(self) -> None:
        members = list(self.fleet.members)
        self.wait_for(
            "a call to use up its budget",
            lambda: any(_RAISED_IN_OUTAGE.search(self.log(member)) for member in members),
        )

    def wait_until_stored(self) -> None:
        self.wait_for("all orders", lambda: self.stored() >= self._expected())

    def wait_until_acknowledged(self) -> None:
        self.wait_for("the last acknowledgement", lambda: not self.unacknowledged())

    def finish(self) -> Damage:
        """Wait until the broker has nothing more to deliver, and count the wrong orders."""
        self.wait_until_acknowledged()
        return self.damage()

    def damage(self) -> Damage:
        found = self.stored()
        expected = self._expected()
        damage = Damage(missing=(expected - found).total(), doubled=(found - expected).total())
        print(
            f"Of {expected.total()} orders, {damage.missing} are missing and {damage.doubled} "
            f"doubled. Consumers that exited by themselves: {len(self.exits)}."
        )
        return damage

    def _expected(self) -> Counter[str]:
        return Counter(dict.fromkeys(map(str, range(self.produced)), self.orders_per_message))
