"""One call of `bulk_write` under one fault, and the verdict on what it leaves."""

from __future__ import annotations

import datetime as dt
import random
from collections import Counter
from collections.abc import Collection, Generator, Iterator
from dataclasses import dataclass
from enum import StrEnum
from itertools import count
from types import SimpleNamespace

from bson import ObjectId
from bson.codec_options import DEFAULT_CODEC_OPTIONS
from pymongo.database import Database

from saferetry._client.driver.bulk import WriteOperation
from saferetry._client.driver.resend import UnsafeResendError
from saferetry._client.retry.resend.no_ops import OrderedCommand
from tests.client.retry.model.programs import Program, draw_program
from tests.client.retry.model.server import Count, Evaluate, key_of, run_cases

_ROUND = 5_000  # cases that share their commands


class Topology(StrEnum):
    REPLICA_SET = "replica set"
    UNSHARDED = "unsharded through mongos"
    SHARDED = "sharded"


class Fault(StrEnum):
    """What happens to a call. The first two lead to one resend or two."""

    LOST_REPLY = "lost reply"
    ROLLBACK = "rollback"  # of any statements if sharded, and otherwise of the last ones
    REPETITION = "mongos repeats"  # a piece of the command, of which the shard has kept the start
    HIDDEN_REPETITION = "mongos repeats, lost reply"
    HIDDEN_REPETITION_OF_ASSIGNMENTS = "mongos repeats assignments, lost reply"
    TWO_REPETITIONS = "mongos repeats twice"


@dataclass(frozen=True, slots=True)
class Result:
    """How a case has ended.

    Attributes:
        verdict: "right", "error" or "wrong". An error is wrong if it says that the write may be
            sent again, and that gives a wrong result.
        details: What is needed to understand the case.
    """

    topology: Topology
    fault: Fault
    verdict: str
    details: str


def run_model(
    database: Database, seed: int, cases: int, situations: list[tuple[Topology, Fault]]
) -> Iterator[Result]:
    """Yield the results of this many cases, each in one of the situations."""
    for round_number in count():
        rng = random.Random(f"{seed}/{round_number}")
        calls, documents = {}, []
        for number in range(min(2 * cases + 10, _ROUND)):
            topology, fault = rng.choice(situations)
            only_assigns = fault is Fault.HIDDEN_REPETITION_OF_ASSIGNMENTS
            program = draw_program(rng, number, only_assigns=only_assigns)
            calls[number] = _Call(program, topology, fault, random.Random(rng.random())).judge()
            documents += program.documents
        results = run_cases(database, calls, documents)
        for _, result in sorted(results.items()):
            if result:
                yield result
                cases -= 1
                if not cases:
                    return


class _Call:
    """Stands in for mongos and the session's history. The library takes it for a `Resend`."""

    def __init__(self, program: Program, topology: Topology, fault: Fault, rng: random.Random):
        self._program = program
        self._topology = topology
        self._fault = fault
        self._rng = rng
        self._documents = program.documents
        self._sent = list(program.writes)
        self._executed: set[int] = set()
        self._upserted: set[int] = set()
        self._log: list[str] = []

        self.writes = program.writes
        self.command = {"bulkWrite": 1}
        self.variables = {}
        self.conn = SimpleNamespace(max_message_size=48_000_000)
        self.connection = SimpleNamespace(is_mongos=topology is not Topology.REPLICA_SET)
        bulk = SimpleNamespace(
            is_ordered=True, writes=self.writes, restore_statements=self._restore
        )
        self.operation = SimpleNamespace(
            bulk=bulk,
            is_client_bulk=True,
            codec_options=DEFAULT_CODEC_OPTIONS,
            client=SimpleNamespace(options=SimpleNamespace(auto_encryption_opts=None)),
        )

    def replace(self, statement_id: int, write: WriteOperation) -> None:
        self._sent[statement_id] = write
        self._log.append(f"{statement_id} becomes {write.statement}")

    def probe(self, _database: str, command: dict, *, same_txn_number: bool) -> Generator:
        if same_txn_number:
            results = [{"idx": index, "upserted": {}} for index in self._upserted]
            cursor = {"id": 0, "firstBatch": results}
            return {"nModified": 0, "retriedStmtIds": list(self._executed), "cursor": cursor}
        if "count" in command:
            return (yield Count(command["query"]))
        if "update" in command:  # it changes nothing, and counts its matches
            return (yield Count(command["updates"][0]["q"]))
        is_targeted = (
            self._topology is not Topology.SHARDED or command["explain"]["updates"][0]["q"]
        )
        shards = [{"shardName": name} for name in ("a" if is_targeted else "ab")]
        return {"queryPlanner": {"winningPlan": {"shards": shards}}}

    def judge(self) -> Generator:
        """Return the `Result`, or None if the program has no single right outcome."""
        expected = yield from self._apply_one_by_one("expected")
        if expected is None:
            return None
        try:
            verdict = "right" if (yield from self._call()) else "error"
        except UnsafeResendError as exc:
            verdict = "error"
            if "again is safe" in str(exc):
                self._log.append("sent again as advised")
                again = yield from self._apply_one_by_one("actual")
                if again is None or _normalized(again) != _normalized(expected):
                    verdict = "wrong"
        if verdict == "right" and _normalized(self._documents) != _normalized(expected):
            verdict = "wrong"
        details = ""
        if verdict == "wrong":
            statements = [f"{index}: {each.statement}" for index, each in enumerate(self.writes)]
            outcome = f"{self._documents} instead of {expected}"
            details = "\n  ".join([str(self._program.documents), *statements, *self._log, outcome])
        return Result(self._topology, self._fault, verdict, details)

    def _apply_one_by_one(self, collection: str) -> Generator:
        """Return the documents; None if a statement is rejected, or two documents get one key."""
        for write in self.writes:
            is_rejected, _, documents = yield Evaluate(collection, write)
            if is_rejected or len(set(map(key_of, documents))) < len(documents):
                return None
        return documents

    def _call(self) -> Generator:
        """Return whether the call is acknowledged."""
        command = OrderedCommand()
        everything = range(len(self.writes))
        if self._fault in (Fault.LOST_REPLY, Fault.ROLLBACK):
            for _ in range(self._rng.choice((1, 1, 2))):
                yield from self._send(self._survivors())
                yield from command.prepare(self)
            return (yield from self._send(everything))

        first, end = 0, len(everything)
        if self._topology is Topology.SHARDED and self._rng.random() < 0.5:
            first, end = sorted(self._rng.sample(range(end + 1), 2))
        if not (yield from self._send(range(first))):
            return False
        for _ in range(2 if self._fault is Fault.TWO_REPETITIONS else 1):
            yield from self._send(
                range(first, self._rng.choice((end, self._rng.randint(first, end))))
            )
        skipped = self._executed.intersection(range(first, end))
        is_acknowledged = yield from self._send(everything[first:])
        if self._fault.endswith(Fault.LOST_REPLY) or command.order.casts_doubt(skipped, self):
            yield from command.prepare(self)
            return (yield from self._send(everything))
        return is_acknowledged

    def _survivors(self) -> Collection[int]:
        """Draw the statements of a send that no rollback undoes."""
        everything = range(len(self.writes))
        if self._fault is Fault.LOST_REPLY:
            return everything
        if self._topology is Topology.SHARDED:
            return [index for index in everything if self._rng.random() < 0.55]
        return range(self._rng.randint(0, len(everything)))

    def _send(self, indexes: Collection[int]) -> Generator:
        """Evaluate those that are not in the history, and return whether none was rejected.

        A statement that is rolled back leaves no trace, and no surviving one has seen its effect.
        So it need not be evaluated at all.
        """
        self._log.append(f"send {list(indexes)}, history {self._executed}")
        for index in indexes:
            if index in self._executed:
                continue
            is_rejected, has_upserted, documents = yield Evaluate("actual", self._sent[index])
            if is_rejected:
                return False
            if sorted(map(repr, documents)) != sorted(map(repr, self._documents)):
                self._executed.add(index)
            if has_upserted:
                self._upserted.add(index)
            self._documents = documents
        return True

    def _restore(self) -> None:
        self._sent = list(self.writes)


def _normalized(documents: list[dict]) -> list[dict]:
    """Leave out what the server chooses: generated ids, the time, and the order of a set."""

    def value_of(name: str, value: object) -> object:
        if isinstance(value, ObjectId | dt.datetime):
            return type(value)
        return Counter(value) if name == "tags" and value else value

    return [
        {name: value_of(name, value) for name, value in document.items()}
        for document in sorted(documents, key=key_of)
    ]


# The faults that the library promises to survive, and those that it may miss.
COVERED = [
    (Topology.REPLICA_SET, Fault.LOST_REPLY),
    (Topology.REPLICA_SET, Fault.ROLLBACK),
    (Topology.UNSHARDED, Fault.ROLLBACK),
    (Topology.UNSHARDED, Fault.REPETITION),
    (Topology.SHARDED, Fault.REPETITION),
    (Topology.SHARDED, Fault.HIDDEN_REPETITION_OF_ASSIGNMENTS),
    (Topology.SHARDED, Fault.LOST_REPLY),
    *[(Topology.SHARDED, Fault.ROLLBACK)] * 9,
]
LIMITS = [(Topology.SHARDED, Fault.HIDDEN_REPETITION), (Topology.SHARDED, Fault.TWO_REPETITIONS)]
