"""Pass messages from a topic through guarded handlers and the outbox, under lag and rollbacks.

The handlers decide by what they read. The primary stops replicating for longer than their retry
budget, and what they have read is then rolled back.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from pymongo import MongoClient, WriteConcern

from tests.suites.chaos import guarded_worker
from tests.suites.chaos.forwarding import Forwarding
from tests.suites.chaos.harness import Fault, Harness, Report
from tests.suites.chaos.modes import BUFFERED, MODES
from tests.support.broker import Broker
from tests.support.kraft import KraftCluster
from tests.support.rollback import RollbackSet
from tests.support.sharded import ShardedCluster

# All durations are in seconds.
_SHORT_LAG = 1.0
_LONG_LAG = 20.0  # several times what a handler's retries, commit and confirmation may take
_DECISION_TIME = 2.0  # for a handler to act on what it has seen

_RESERVED_OFFSETS = 50  # in each partition


class Guarded(Forwarding):
    """A `Workload` whose handlers have guard clauses and catch duplicates."""

    worker = "tests.suites.chaos.guarded_worker"

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.unreplicated = self._database.with_options(write_concern=WriteConcern(1))
        for collection in guarded_worker.COLLECTIONS:
            self._database.create_collection(collection)

    def omissions(self) -> list[str]:
        expected = {guarded_worker.OUTLASTED_BUDGET: "no lag has outlasted the retry budget"}
        if self._mode != BUFFERED:  # most of its messages pass no guard
            expected[guarded_worker.SAW_CANCELLATION] = "no handler has read a doomed document"
            expected[guarded_worker.SAW_RESERVATION] = "no insert has met a doomed duplicate"
        missed = [text for file, text in expected.items() if not (self._folder / file).exists()]
        return [*super().omissions(), *missed]


class Replication:
    """The faults of one replica set or shard.

    Attributes:
        rollbacks: How often a former primary has rolled back, according to its rollback ID.
    """

    def __init__(self, servers: RollbackSet, workload: Guarded) -> None:
        self.rollbacks = 0
        self._servers = servers
        self._database = workload.unreplicated

    @property
    def faults(self) -> list[Fault]:
        """Each fault once."""
        return [
            self.roll_back_at_once,
            self.catch_up_late,
            self.undo_cancellations,
            self.roll_back_late,
            self.undo_reservations,
        ]

    def roll_back_at_once(self, run: Harness) -> str:
        """Undo commits that still wait for their majority."""
        with run.traffic.outage(), self._servers.lagging():
            time.sleep(_SHORT_LAG)
            return f"short lag, {self._roll_back()}"

    def roll_back_late(self, run: Harness) -> str:
        """Undo commits that the consumers have given up on, and have met again."""
        with run.traffic.outage(), self._servers.lagging():
            time.sleep(_LONG_LAG)
            return f"lag beyond the retry budget, {self._roll_back()}"

    def catch_up_late(self, run: Harness) -> str:
        """Keep such commits."""
        with run.traffic.outage(), self._servers.lagging():
            time.sleep(_LONG_LAG)
        return "lag beyond the retry budget, caught up"

    def undo_cancellations(self, run: Harness) -> str:
        """Let handlers return early because of a document, and then undo that document."""

        def cancel() -> None:
            self._database.cancellations.insert_many({"_id": each} for each in run.traffic.produced)

        outcome = self._mislead(run, cancel, guarded_worker.SAW_CANCELLATION)
        return f"cancellations written during lag, {outcome}"

    def undo_reservations(self, run: Harness) -> str:
        """Let handlers catch a duplicate key, and then undo the document that had it."""

        def reserve() -> None:
            self._database.reservations.insert_many(
                {"_id": guarded_worker.position_id(partition, end + ahead)}
                for partition, end in run.traffic.sent().items()
                for ahead in range(_RESERVED_OFFSETS)
            )

        outcome = self._mislead(run, reserve, guarded_worker.SAW_RESERVATION)
        return f"reservations written during lag, {outcome}"

    def _mislead(self, run: Harness, write: Callable[[], None], evidence: str) -> str:
        # Workers that are busy when the lag begins would wait for their commits, and read nothing.
        with run.traffic.held():
            run.wait_until(lambda: run.traffic.processed >= run.traffic.sent(), "being idle")
            self._servers.lag()
            write()
        with run.traffic.outage():
            deadline = time.monotonic() + _LONG_LAG
            while not (run.folder / evidence).exists() and time.monotonic() < deadline:
                if self._is_confirming_a_duplicate():
                    (run.folder / guarded_worker.SAW_RESERVATION).touch()
                time.sleep(0.1)
            time.sleep(_DECISION_TIME)
            return self._roll_back()

    def _is_confirming_a_duplicate(self) -> bool:
        """Through mongos, a handler does not see a duplicate key until this read has returned."""
        query = {
            "ns": self._database.reservations.full_name,
            "command.readConcern.level": "linearizable",
        }
        operations = self._servers.admin.admin.aggregate(
            [{"$currentOp": {"allUsers": True}}, {"$match": query}]
        )
        return bool(operations.to_list())

    def _roll_back(self) -> str:
        has_rolled_back = self._servers.roll_back()
        self.rollbacks += has_rolled_back
        return "rolled back" if has_rolled_back else "nothing to roll back"


# A workload, and the members that lag.
_Deployment = Iterator[tuple[Guarded, RollbackSet]]


@contextmanager
def _on_replica_set(mode: str, kafka: dict[str, Any], folder: Path) -> _Deployment:
    with RollbackSet() as servers, MongoClient[Any](servers.uri, w="majority") as client:
        yield Guarded(mode, kafka, servers.uri, client, folder), servers


@contextmanager
def _on_sharded_cluster(mode: str, kafka: dict[str, Any], folder: Path) -> _Deployment:
    with ShardedCluster(replicated=["a"]) as cluster:
        uri = cluster.uri().replace("//", "//{username}:{password}@".format(**cluster.root_login))
        workload = Guarded(mode, kafka, uri, cluster.admin, folder)
        # Half of the partitions also write to the shard that does not lag, in two-phase commits.
        cluster.shard_collection(f"{workload.name}.counters", "_id", split_at=3)
        cluster.shard_collection(f"{workload.name}.effects", "partition", split_at=3)
        yield workload, cluster.shard_sets["a"]


_TOPOLOGIES = {"replica-set": _on_replica_set, "sharded": _on_sharded_cluster}


def run_rollbacks(mode: str, topology: str, messages: int, rounds: int) -> tuple[Report, int]:
    """Pass at least `messages` messages through so many rounds of all faults.

    Returns:
        The report, and the number of rollbacks.
    """
    cluster = KraftCluster()
    settings = {"bootstrap.servers": cluster.address, "group.protocol": "consumer"}
    with (
        TemporaryDirectory(prefix="saferetry-chaos-") as folder,
        Broker(cluster) as kafka,
        _TOPOLOGIES[topology](mode, settings, Path(folder)) as (workload, servers),
        workload.watching_output(kafka),
    ):
        replication = Replication(servers, workload)
        report = Harness(kafka, workload, Path(folder)).run(messages, rounds * replication.faults)
        return report, replication.rollbacks


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.suites.chaos.rollbacks", description=__doc__
    )
    parser.add_argument("--messages", type=int, default=2_000, help="at least so many in each run")
    parser.add_argument("--modes", nargs="+", choices=MODES, default=MODES)
    parser.add_argument("--topology", choices=_TOPOLOGIES, default="replica-set")
    parser.add_argument("--rounds", type=int, default=1, help="of five faults, with four rollbacks")
    args = parser.parse_args()
    passed = True
    for mode in args.modes:
        report, rollbacks = run_rollbacks(mode, args.topology, args.messages, args.rounds)
        print(f"{mode}, {args.topology}, {rollbacks} rollbacks, {report}", flush=True)
        passed = passed and report.passed and rollbacks > 0
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
