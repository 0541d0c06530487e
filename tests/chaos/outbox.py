"""Pass messages from a topic through MongoDB and the outbox to a topic, under faults."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from pymongo import MongoClient

from tests.chaos import faults, outbox_faults
from tests.chaos.forwarding import Forwarding
from tests.chaos.harness import Damage, Fault, Harness, Report
from tests.chaos.modes import MODES
from tests.chaos.outbox_worker import AFTER_COMMIT, BEFORE_COMMIT, BEFORE_TRANSACTION, CONTROL
from tests.support.broker import Broker
from tests.support.kafka_distribution import KEEPS_COMMITS, NEWEST
from tests.support.kraft import KraftCluster
from tests.support.replica_set import ReplicaSet
from tests.support.sharded import ShardedCluster

_MODES = (*MODES, CONTROL)
_CONSUMER_FAULTS = (faults.kill_consumer, faults.suspend_consumer)
_RELAY_FAULTS = (
    partial(outbox_faults.kill_relay, BEFORE_COMMIT),
    partial(outbox_faults.kill_relay, AFTER_COMMIT),
    partial(outbox_faults.suspend_relay, BEFORE_TRANSACTION),
    partial(outbox_faults.suspend_relay, BEFORE_COMMIT),
)

# A workload, and the faults of the MongoDB deployment on which it runs.
_Deployment = Iterator[tuple[Forwarding, list[Fault]]]


@contextmanager
def _on_replica_set(mode: str, kafka: dict[str, Any], folder: Path) -> _Deployment:
    with (
        ReplicaSet(proxied=False) as servers,
        MongoClient[Any](servers.uri, w="majority") as client,
    ):
        workload = Forwarding(mode, kafka, servers.uri, client, folder)
        yield workload, [partial(faults.kill_primary, servers)]


@contextmanager
def _on_sharded_cluster(mode: str, kafka: dict[str, Any], folder: Path) -> _Deployment:
    with ShardedCluster() as cluster:
        uri = cluster.uri().replace("//", "//{username}:{password}@".format(**cluster.root_login))
        workload = Forwarding(mode, kafka, uri, cluster.admin, folder)
        # Half of the partitions write to the shard without the outbox, and commit in two phases.
        cluster.shard_collection(f"{workload.name}.counters", "_id", split_at=3)
        cluster.shard_collection(f"{workload.name}.effects", "partition", split_at=3)
        crashes = [partial(outbox_faults.crash_shard, cluster, name) for name in cluster.shards]
        yield workload, [*crashes, partial(outbox_faults.kill_router, cluster)]


_TOPOLOGIES = {"replica-set": _on_replica_set, "sharded": _on_sharded_cluster}


def _broker_faults(cluster: KraftCluster) -> list[Fault]:
    if len(cluster.nodes) == 1:
        return [partial(outbox_faults.crash_only_broker, cluster.nodes[0])]
    # Restarting every broker also moves the coordinators of the transactions and the receipts.
    return [*faults.rolling_restart(cluster), partial(faults.kill_broker, cluster)]


def run_outbox(
    mode: str, topology: str, messages: int, process_faults: Sequence[Fault], brokers: int = 1
) -> tuple[Report, Damage]:
    """Pass at least `messages` messages through these faults and those of the servers.

    Returns:
        The report, and the damage that a `read_uncommitted` consumer would have seen.
    """
    # The crash of an only broker leaves partitions without a leader.
    cluster = KraftCluster(brokers, version=KEEPS_COMMITS if brokers == 1 else NEWEST)
    settings = {
        "bootstrap.servers": cluster.address,
        "group.protocol": "consumer",
        "reconnect.backoff.max.ms": 1_000,
    }
    with (
        TemporaryDirectory(prefix="saferetry-chaos-") as folder,
        Broker(cluster) as kafka,
        _TOPOLOGIES[topology](mode, settings, Path(folder)) as (workload, mongodb_faults),
        workload.watching_output(kafka),
    ):
        harness = Harness(kafka, workload, Path(folder))
        report = harness.run(messages, [*process_faults, *_broker_faults(cluster), *mongodb_faults])
        return report, workload.verify(harness.traffic.produced, "read_uncommitted")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.outbox", description=__doc__)
    parser.add_argument("--messages", type=int, default=20_000, help="at least so many in each run")
    parser.add_argument("--modes", nargs="+", choices=_MODES, default=_MODES)
    parser.add_argument("--topology", choices=_TOPOLOGIES, default="replica-set")
    parser.add_argument("--brokers", type=int, choices=(1, 3), default=1)
    args = parser.parse_args()
    passed = True
    for mode in args.modes:
        is_control = mode == CONTROL
        process_faults = _CONSUMER_FAULTS if is_control else (*_CONSUMER_FAULTS, *_RELAY_FAULTS)
        report, uncommitted = run_outbox(
            mode, args.topology, args.messages, process_faults, args.brokers
        )
        print(f"{mode}, {args.topology}, {report}\n  read_uncommitted: {uncommitted}", flush=True)
        passed = passed and (bool(report.damage) if is_control else report.passed)
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
