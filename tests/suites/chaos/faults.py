"""The faults of a chaos run. Each lasts until the service has worked around it."""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from pymongo.database import Database

from tests.suites.chaos.callers import Callers
from tests.suites.chaos.harness import Fault, Harness, StallError
from tests.support.kraft import KraftCluster, KraftNode
from tests.support.replica_set import ReplicaSet

_AIM_TIMEOUT = 60.0  # seconds to catch a consumer in a transaction
_METADATA_TIMEOUT = 60.0  # seconds


def kill_consumer(run: Harness) -> str:
    """Kill a consumer in the middle of a transaction, and replace it."""
    with _suspend_mid_transaction(run) as victim:
        run.fleet.kill(victim)
    run.fleet.start()
    return "consumer killed in a transaction"


def suspend_consumer(run: Harness) -> str:
    """Suspend a consumer in a transaction, and wake it once others have done its work."""
    with _suspend_mid_transaction(run) as victim:
        run.wait_for_owners(without=victim)
        run.wait_until_flowing()
    return "consumer suspended in a transaction until it was replaced"


def rolling_restart(cluster: KraftCluster) -> list[Fault]:
    """Return a restart of each broker, which moves every leader and the group's coordinator."""
    return [partial(_restart_broker, node) for node in cluster.nodes]


def kill_primary(servers: ReplicaSet, run: Harness) -> str:
    """Kill MongoDB's primary, and bring it back once its successor takes the writes."""
    primary = servers.primary(whole=True)
    primary.kill()
    assert servers.primary() is not primary
    run.wait_until_flowing()
    primary.restart()
    return "MongoDB primary killed"


def restart_all_members(servers: ReplicaSet, run: Harness, *, cleanly: bool) -> str:
    """Stop or kill all members of the replica set, and start them again."""
    with run.traffic.outage():
        servers.restart_all(cleanly=cleanly)
    return f"all MongoDB members {'stopped' if cleanly else 'killed'}"


def under_calls(fault: Fault, uri: str, database: Database, run: Harness) -> str:
    """Cause a fault while an application calls MongoDB. None of its calls may raise.

    The workers cannot show that, because a consumer repeats a message whose call has raised.
    """
    callers = Callers(uri, database)
    with callers.running():
        description = fault(run)
    run.errors += [f"{description}: {problem}" for problem in callers.problems()]
    return f"{description}, under {callers.calls} calls ({callers.missing_keys})"


def kill_broker(cluster: KraftCluster, run: Harness) -> str:
    """Kill the broker that leads the most partitions, and bring it back once they flow again."""
    node = max(cluster.nodes, key=lambda node: _partitions_led(node, run))
    led = _partitions_led(node, run)
    node.kill()
    run.wait_until_flowing()
    node.start()
    return f"broker {node.id} killed, the leader of {led} partitions"


def _restart_broker(node: KraftNode, run: Harness) -> str:
    led = _partitions_led(node, run)
    node.stop()
    run.wait_until_flowing()
    node.start()
    return f"broker {node.id} restarted, the leader of {led} partitions"


def _partitions_led(node: KraftNode, run: Harness) -> int:
    name = run.workload.name
    topic = run.kafka.admin.list_topics(name, timeout=_METADATA_TIMEOUT).topics[name]
    return sum(partition.leader == node.id for partition in topic.partitions.values())


@contextmanager
def _suspend_mid_transaction(run: Harness) -> Iterator[str]:
    deadline = time.monotonic() + _AIM_TIMEOUT
    for name, process in itertools.cycle(run.fleet.members.items()):
        if time.monotonic() > deadline:
            raise StallError("no consumer was seen in a transaction")
        if run.workload.is_mid_transaction(name):
            with process.pause():
                # It may have committed before the signal arrived.
                if run.workload.is_mid_transaction(name):
                    yield name
                    return
