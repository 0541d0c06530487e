"""The faults that the outbox's chaos run adds: to relays, and to the last replicas of servers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from tests.suites.chaos.harness import Harness
from tests.suites.chaos.outbox_worker import AFTER_COMMIT
from tests.support import eventually
from tests.support.kraft import KraftCluster
from tests.support.sharded import ShardedCluster

_TIMEOUT = 120.0  # seconds


def kill_relay(moment: str, run: Harness) -> str:
    """Kill the active relay's process at a moment of its work, and replace it."""
    run.fleet.kill(_trap_relay(moment, run))
    run.fleet.start()
    return f"relay killed {moment}"


def suspend_relay(moment: str, run: Harness) -> str:
    """Suspend the active relay's process, and wake it once another has taken over."""
    victim = _trap_relay(moment, run)
    with run.fleet.members[victim].pause():
        run.wait_for_owners(without=victim)
        run.wait_until_flowing()
    return f"relay suspended {moment} until it was replaced"


def lose_receipt(run: Harness) -> str:
    """Kill the relay after a commit and delete its lease, so that its successor sends copies."""
    victim = _trap_relay(AFTER_COMMIT, run)
    run.workload.delete_lease()
    run.fleet.kill(victim)
    run.fleet.start()
    return f"relay killed {AFTER_COMMIT}, and its receipt lost"


def crash_all_brokers(cluster: KraftCluster, run: Harness) -> str:
    """Kill every broker at once, and start them again."""
    with _without_leaders(run):
        for node in cluster.nodes:
            node.kill()
        for node in cluster.nodes:
            node.process.start()
        for node in cluster.nodes:
            node.wait_until_ready()
    return "all brokers killed"


def lose_last_replica(cluster: KraftCluster, run: Harness) -> str:
    """Kill an output partition's follower and then its leader, and start the follower first."""
    topic = f"{run.workload.name}.out"
    number = run.workload.busiest_output()

    def describe():
        return run.kafka.admin.list_topics(topic, _TIMEOUT).topics[topic].partitions[number]

    partition = describe()
    leader = cluster.nodes[partition.leader]
    [follower] = [cluster.nodes[each] for each in partition.replicas if each != leader.id]
    with _without_leaders(run):
        follower.stop()
        eventually(lambda: describe().isrs == [leader.id], _TIMEOUT)
        run.wait_until_flowing()
        leader.kill()
        follower.process.start()  # the controllers have a majority again
        eventually(lambda: describe().leader < 0, _TIMEOUT)
        leader.start()
        follower.wait_until_ready()
    return f"broker {leader.id} killed, the last in-sync replica of an output partition"


@contextmanager
def _without_leaders(run: Harness) -> Iterator[None]:
    """Allow copies of the messages that are under way while partitions are offline."""
    before = run.traffic.processed
    with run.traffic.outage():
        yield
    run.wait_until_flowing()
    for partition, count in run.traffic.sent().items():
        run.workload.may_repeat.update((partition, n) for n in range(before[partition], count))


def crash_shard(cluster: ShardedCluster, name: str, run: Harness) -> str:
    """Kill a shard's only member, and start it again."""
    with run.traffic.outage():
        cluster.shards[name].kill()
        cluster.shards[name].restart()
    return f"shard {name} killed"


def kill_router(cluster: ShardedCluster, run: Harness) -> str:
    """Kill one of the two mongos, and bring it back once the other has taken over."""
    cluster.routers[1].kill()
    run.wait_until_flowing()
    cluster.routers[1].restart()
    return "mongos killed"


def _trap_relay(moment: str, run: Harness) -> str:
    """Make the active relay suspend itself with a batch in hand, and return its process's name."""
    (run.folder / moment).touch()
    run.wait_until(lambda: any(run.folder.glob("*.trapped")), f"a relay was caught {moment}")
    [trapped] = run.folder.glob("*.trapped")
    trapped.unlink()
    return trapped.stem
