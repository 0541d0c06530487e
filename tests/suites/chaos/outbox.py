"""Pass messages from a topic through MongoDB and the outbox to a topic, under faults.

Three workers consume, write to MongoDB, publish each effect and compete to relay it. A
`read_committed` consumer's view is then compared with the input and with MongoDB. The faults are:

1. A worker gets SIGKILL in a MongoDB transaction, and another gets SIGSTOP until it is replaced.
2. The relay is killed just before a Kafka commit, and again just after one.
3. The relay is suspended until it is replaced: before a Kafka transaction, and before a commit.
4. With `BROKERS=3`, each broker is restarted, one is killed, and then a partition's last in-sync
   replica is.
5. All brokers are killed.
6. MongoDB's primary is killed. With `TOPOLOGY=sharded`, each shard and a mongos are.

With `--chain`, a second app consumes the output with the key `saferetry-id`, and its documents are
compared instead. The relay then also loses its receipt twice, and so repeats messages.

A message may be repeated only while partitions are offline, and only with its ID and in order. The
control calls `Producer.produce` in its handler, and must do damage. A worker that ignores SIGTERM
fails the run, which prints its Python stacks, and its native ones if gdb or lldb is installed.

Every tenth message also has a webhook, which may be parked or postponed; see `outbox_calls.py`.
It sets a timer too, which sets further ones; see `outbox_timers.py`. Every fifth message moves or
cancels a timer with a key; see `outbox_timer_keys.py`.

The run also fails if a partition stands still for 55 seconds, which a MongoDB that is starved of
CPU can cause. The report then counts what still waits in Kafka or in the outbox as missing. With
three brokers, the workers use the classic protocol, because librdkafka can drop an assignment under
KIP-848 when the coordinator fails; see `deployment.py`.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from pymongo import MongoClient

from tests.suites.chaos import faults, outbox_faults, outbox_timers, timer_history
from tests.suites.chaos.chain import Chain
from tests.suites.chaos.forwarding import Forwarding
from tests.suites.chaos.harness import CONSUMERS, Damage, Fault, Harness, Report
from tests.suites.chaos.modes import MODES
from tests.suites.chaos.outbox_calls import Webhooks, has_no_waiting_call
from tests.suites.chaos.outbox_worker import (
    AFTER_COMMIT,
    BEFORE_COMMIT,
    BEFORE_TRANSACTION,
    CONTROL,
)
from tests.suites.chaos.topologies import root_uri, shard_effects, sharded_faults
from tests.support.broker import Broker
from tests.support.kafka_distribution import HAS_CONSUMER_PROTOCOL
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

# librdkafka drops an assignment that takes longer than the heartbeat interval, and then stalls.
_PATIENT_HEARTBEATS = {"group.consumer.heartbeat.interval.ms": 2_000}
_CLASSIC_PROTOCOL = {"session.timeout.ms": 6_000, "heartbeat.interval.ms": 500}

# What makes a workload from its mode, Kafka settings and folder, and the faults of its MongoDB.
_Deployment = Iterator[tuple[Callable[[str, dict[str, Any], Path], Forwarding], list[Fault]]]
# Passes at least so many messages of a mode through these faults and those of the servers. It
# returns the report, and the damage that a `read_uncommitted` consumer would have seen.
Run = Callable[[str, int, Sequence[Fault]], tuple[Report, Damage]]


@contextmanager
def _on_replica_set(kind: type[Forwarding]) -> _Deployment:
    with (
        ReplicaSet(proxied=False) as servers,
        MongoClient[Any](servers.uri, w="majority") as client,
    ):

        def new_workload(mode: str, kafka: dict[str, Any], folder: Path) -> Forwarding:
            return kind(mode, kafka, servers.uri, client, folder)

        yield new_workload, [partial(faults.kill_primary, servers)]


@contextmanager
def _on_sharded_cluster(kind: type[Forwarding]) -> _Deployment:
    with ShardedCluster() as cluster:

        def new_workload(mode: str, kafka: dict[str, Any], folder: Path) -> Forwarding:
            workload = kind(mode, kafka, root_uri(cluster), cluster.admin, folder)
            # Half the partitions write to the shard without the outbox, and commit in two phases.
            shard_effects(cluster, workload.name)
            return workload

        yield new_workload, sharded_faults(cluster)


_TOPOLOGIES = {"replica-set": _on_replica_set, "sharded": _on_sharded_cluster}


def _broker_faults(cluster: KraftCluster) -> list[Fault]:
    crash_all = partial(outbox_faults.crash_all_brokers, cluster)
    if len(cluster.nodes) == 1:
        return [crash_all]
    # Restarting every broker also moves the coordinators of the transactions and the receipts.
    return [
        *faults.rolling_restart(cluster),
        partial(faults.kill_broker, cluster),
        partial(outbox_faults.lose_last_replica, cluster),
        crash_all,
    ]


def _errors_of_keyed_timers(history: timer_history.History) -> list[str]:
    entries = history.read()
    counts = timer_history.tally(entries)
    print(f"timers with a key: {timer_history.describe(counts)}", flush=True)
    return timer_history.errors(entries, history.stored_timers()) + timer_history.omissions(counts)


@contextmanager
def outbox_servers(
    topology: str, brokers: int = 1, *, is_short: bool = False, kind: type[Forwarding] = Forwarding
) -> Iterator[Run]:
    """Start the servers for any number of runs. In a short one, only a broker is killed."""
    cluster = KraftCluster(brokers, _PATIENT_HEARTBEATS)
    # A coordinator's failover can outlast any heartbeat interval. The relay joins no group.
    uses_new_protocol = HAS_CONSUMER_PROTOCOL and brokers == 1
    settings = {
        "bootstrap.servers": cluster.address,
        "reconnect.backoff.max.ms": 1_000,
        **({"group.protocol": "consumer"} if uses_new_protocol else _CLASSIC_PROTOCOL),
    }

    def run(mode: str, messages: int, process_faults: Sequence[Fault]) -> tuple[Report, Damage]:
        schedule = [*process_faults, *_broker_faults(cluster), *mongodb_faults]
        if is_short:
            schedule = [partial(faults.kill_broker, cluster)]
        with TemporaryDirectory(prefix="saferetry-chaos-") as folder:
            workload = new_workload(mode, settings, Path(folder))
            database, webhooks = workload.database, Webhooks()
            outbox_timers.enable(Path(folder))
            history = timer_history.History(database)
            with workload.watching_output(kafka), webhooks.served(Path(folder)):
                harness = Harness(kafka, workload, Path(folder))
                report = harness.run(messages, schedule, partial(has_no_waiting_call, database))
                calls = database.saferetry_outbox.find({"call": {"$exists": True}})
                lost_leases = CONSUMERS * len(schedule)
                report.errors.extend(webhooks.errors(database.effects.find(), calls, lost_leases))
                firings = list(database.firings.find())
                report.errors.extend(outbox_timers.errors(database.effects.find(), firings))
                print(f"{webhooks}\ntimers: {len(firings)} have fired", flush=True)
                report.errors.extend(_errors_of_keyed_timers(history))
                return report, workload.verify(harness.traffic.produced, "read_uncommitted")

    with Broker(cluster) as kafka, _TOPOLOGIES[topology](kind) as (new_workload, mongodb_faults):
        yield run


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.suites.chaos.outbox",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--messages", type=int, default=20_000, help="at least so many in each run")
    parser.add_argument("--modes", nargs="+", choices=_MODES, default=_MODES)
    parser.add_argument("--topology", choices=_TOPOLOGIES, default="replica-set")
    parser.add_argument("--brokers", type=int, choices=(1, 3), default=1)
    parser.add_argument("--rounds", type=int, default=1, help="runs of each mode")
    parser.add_argument("--short", action="store_true", help="no fault but one broker's crash")
    parser.add_argument("--chain", action="store_true", help="a second app consumes the output")
    args = parser.parse_args()
    if args.chain and (args.short or CONTROL in args.modes):
        parser.error("--chain needs all faults, and --modes without the control")
    if args.short and args.brokers == 1:
        parser.error("--short needs --brokers 3")
    passed = True
    kind = Chain if args.chain else Forwarding
    with outbox_servers(args.topology, args.brokers, is_short=args.short, kind=kind) as run:
        for mode in list(args.modes) * args.rounds:
            is_control = mode == CONTROL
            process_faults = _CONSUMER_FAULTS if is_control else (*_CONSUMER_FAULTS, *_RELAY_FAULTS)
            if args.chain:  # before and after the faults that replace the second app's workers
                repeat = outbox_faults.lose_receipt
                process_faults = (repeat, *process_faults, repeat)
            report, uncommitted = run(mode, args.messages, process_faults)
            print(f"{mode}, {args.topology}, {report}")
            print(f"  read_uncommitted: {uncommitted}", flush=True)
            passed = passed and (bool(report.damage) if is_control else report.passed)
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
