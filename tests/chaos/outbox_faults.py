"""The faults that the outbox's chaos run adds: to relays, and to servers without a replica."""

from __future__ import annotations

from tests.chaos.harness import Harness
from tests.support.kraft import KraftNode
from tests.support.sharded import ShardedCluster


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


def crash_only_broker(node: KraftNode, run: Harness) -> str:
    """Kill the cluster's only broker, and start it again."""
    with run.traffic.outage():
        node.kill()
        node.start()
    return "broker killed"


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
