"""Runs a group's members on a backlog, and checks the sums that they have stored."""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Self

from pymongo import MongoClient

from benchmarks.group.member import Assignment, Report
from tests.support import random_name
from tests.support.broker import Broker

PRODUCTS = 20_000
PARTITIONS = 12

SHARED = "shared"  # any partition may hold any product
KEYED = "keyed by product"
BY_PARTITION = "by partition"  # the shared topic, with a document for each product and partition

_CHUNK = 50_000  # messages, which fit into the producer's queue
_ROOT = Path(__file__).parents[2]


@dataclass(frozen=True)
class Group:
    """How many members use `@app.once()` and plain PyMongo, and what they write.

    Attributes:
        poll_size: That of the protected members. The plain ones always poll 500 messages.
        source: The saferetry that the members import.
    """

    documents: str
    source: Path
    protected: int = 0
    plain: int = 0
    is_ordered: bool = True
    poll_size: int = 500


@dataclass(frozen=True)
class Deployment:
    """A MongoDB.

    Attributes:
        uri: How the members reach it, with the options in `login`.
        admin: A client without the delay.
        prepare: Is called with the name of each new database.
    """

    uri: str
    admin: MongoClient
    login: dict[str, str]
    prepare: Callable[[str], None] = lambda _name: None


@dataclass(frozen=True)
class Result:
    """The figures of one run.

    Attributes:
        rate: The messages a second of the protected members, or of the plain ones if it has none.
        plain_rate: Those of the plain members.
        longest_call: In seconds, among the members of `rate`, like the further figures.
        transactions: For each poll.
        waiting: The average number of waiting calls, by the `contended` events.
        raised: How many members a call has ended.
    """

    rate: float
    plain_rate: float
    longest_call: float
    transactions: float
    waiting: float
    raised: int


class Fleet:
    """A context manager for two topics with a backlog, and for the members' processes.

    Args:
        backlog: The messages of each partition.
    """

    def __init__(self, broker: Broker, backlog: int) -> None:
        self._broker = broker
        self._backlog = backlog
        self._stack = ExitStack()
        self._processes: dict[tuple[Path, int], subprocess.Popen[str]] = {}
        self._topics: dict[bool, str] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        for process in self._processes.values():
            process.kill()
        self._stack.close()

    def measure(self, group: Group, deployment: Deployment, seconds: float) -> Result:
        """Let a group consume for this long, and until its calls have ended."""
        name = random_name("group")
        size = group.protected + group.plain
        deployment.prepare(name)
        stock = deployment.admin[name].stock
        ids = [str(product) for product in range(PRODUCTS)]
        if group.documents == BY_PARTITION:
            ids = [f"{product}/{partition}" for partition in range(PARTITIONS) for product in ids]
        stock.insert_many(({"_id": each, "sold": 0} for each in ids), ordered=False)

        members = [self._process(group.source, number) for number in range(size)]
        for number, member in enumerate(members):
            is_protected = number < group.protected
            job = Assignment(
                name=name,
                broker=self._broker.address,
                uri=deployment.uri,
                login=deployment.login,
                topic=self._topic(is_keyed=group.documents == KEYED),
                partitions=list(range(number, PARTITIONS, size)),
                seconds=seconds,
                is_protected=is_protected,
                by_partition=group.documents == BY_PARTITION,
                is_ordered=group.is_ordered,
                poll_size=group.poll_size if is_protected else 500,
            )
            _tell(member, asdict(job))
        for member in members:
            _answer_of(member)
        before = _transactions_started(deployment.admin)
        for member in members:
            _tell(member, "start")
        reports = [Report(**_answer_of(member)) for member in members]
        transactions = _transactions_started(deployment.admin) - before

        stored: Counter[str] = Counter()
        for document in stock.find({"sold": {"$gt": 0}}):
            stored[document["_id"].partition("/")[0]] += document["sold"]
        if stored != sum((Counter(each.sold) for each in reports), Counter()):
            raise RuntimeError(f"{group} has stored the wrong sums")
        deployment.admin.drop_database(name)
        return _result_of(reports[: group.protected], reports[group.protected :], transactions)

    def _process(self, source: Path, number: int) -> subprocess.Popen[str]:
        if (source, number) not in self._processes:
            process = subprocess.Popen(
                [sys.executable, "-m", "benchmarks.group.member"],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                cwd=_ROOT,
                env={**os.environ, "PYTHONPATH": str(source)},
            )
            self._processes[source, number] = self._stack.enter_context(process)
        return self._processes[source, number]

    def _topic(self, *, is_keyed: bool) -> str:
        """Return a topic of random sales. Each message's value is the number of its product."""
        if is_keyed not in self._topics:
            topic = self._topics[is_keyed] = random_name("sales")
            self._broker.create_topic(topic, PARTITIONS)
            for partition in range(PARTITIONS):
                products = range(partition, PRODUCTS, PARTITIONS) if is_keyed else range(PRODUCTS)
                draw = random.Random(partition).choices
                for _ in range(0, self._backlog, _CHUNK):
                    values = (b"%d" % product for product in draw(products, k=_CHUNK))
                    self._broker.produce_many(topic, values, partition=partition)
        return self._topics[is_keyed]


def _tell(member: subprocess.Popen[str], value: object) -> None:
    print(json.dumps(value), file=member.stdin, flush=True)


def _answer_of(member: subprocess.Popen[str]) -> Any:
    if not (line := member.stdout.readline()):
        raise RuntimeError("a member has ended early")
    return json.loads(line)


def _transactions_started(admin: MongoClient) -> int:
    return admin.admin.command("serverStatus")["transactions"]["totalStarted"]


def _result_of(protected: list[Report], plain: list[Report], transactions: int) -> Result:
    measured = protected or plain
    calls = [seconds for each in measured for seconds in each.calls]
    return Result(
        rate=_rate_of(measured),
        plain_rate=_rate_of(plain),
        longest_call=max(calls),
        transactions=transactions / len(calls) if protected else 0.0,
        waiting=sum(each.contended / each.seconds for each in measured),
        raised=sum(each.error is not None for each in protected + plain),
    )


def _rate_of(reports: list[Report]) -> float:
    """Return the messages a second, until the last of these members has ended."""
    messages = sum(sum(each.sold.values()) - 1 for each in reports)  # one came before the start
    return messages / max((each.seconds for each in reports), default=1.0)
