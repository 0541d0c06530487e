"""Race moves and cancellations of timers against their firings, under faults.

A sync and an async process each move and cancel the timers of six keys, and fire them. A worker of
release 0.18, from the git history, fires them too. Replies are lost throughout. In each round, each
process gets SIGKILL, and the outbox's primary lags and is rolled back. Through mongos, half of the
transactions commit on two shards.

`timer_history.py` then checks each firing against the order of the commits. With `--mutant`, the
processes run without that rule of `rules.txt`, and the run must find damage.
"""

import argparse
import random
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from pymongo import MongoClient
from pymongo.database import Database
from pymongo.errors import PyMongoError

from tests.compatibility.upgrade import releases
from tests.suites.campaign.mutants import load_mutants
from tests.suites.chaos import timer_history
from tests.suites.chaos.fleet import Fleet
from tests.suites.chaos.timer_race_worker import DISTANT, NOTES, OLD, QUIET, ROLES
from tests.support import Fault, Proxy, eventually, random_name
from tests.support.rollback import RollbackSet
from tests.support.sharded import ShardedCluster

_TIMEOUT = 180.0  # seconds
_LAG = 1.0  # seconds
_LOSS_SHARE = 0.02
_WRITES = {"commitTransaction", "createIndexes", "delete", "findAndModify", "insert", "update"}
# A killed process's locks last for this long at most, instead of a minute.
_PARAMETERS = {"transactionLifetimeLimitSeconds": 10}


@dataclass(frozen=True)
class Deployment:
    """The workers' URI and proxies, the servers that have the outbox, and a plain client's view."""

    uri: str
    proxies: Sequence[Proxy]
    servers: RollbackSet
    database: Database[Any]


@contextmanager
def _replica_set() -> Iterator[Deployment]:
    with (
        RollbackSet(proxied=True, parameters=_PARAMETERS) as servers,
        MongoClient[Any](servers.uri, w="majority") as client,
    ):
        database = client[random_name("race")]
        database.create_collection("effects")
        yield Deployment(servers.uri, list(servers.proxies.values()), servers, database)


@contextmanager
def _sharded_cluster() -> Iterator[Deployment]:
    with ShardedCluster(["a"], _PARAMETERS) as cluster, Proxy(cluster.routers[0].port) as proxy:
        name = random_name("race")
        login = cluster.create_database(name)
        cluster.shard_collection(f"{name}.effects")
        uri = proxy.uri(authSource="admin").replace(
            "//", "//{username}:{password}@".format(**login)
        )
        yield Deployment(uri, [proxy], cluster.shard_sets["a"], cluster.router_admins[1][name])


TOPOLOGIES = {"replica-set": _replica_set, "sharded": _sharded_cluster}


@dataclass(frozen=True)
class Report:
    """What a run has met, what the oracle has found, and what else has gone wrong."""

    counts: Counter[str]
    damage: list[str]
    errors: list[str]

    def __str__(self) -> str:
        summary = f"{timer_history.describe(self.counts)}; {len(self.damage)} kinds of damage"
        return "\n  ".join([summary, *self.damage, *self.errors])


class _Race:
    """One run, in which the new processes import saferetry from `source`."""

    def __init__(self, deployment: Deployment, folder: Path, source: Path) -> None:
        self._deployment = deployment
        self._database = deployment.database
        self._folder = folder
        self._history = timer_history.History(self._database)
        self._counts = Counter({"kills": 0, "rollbacks": 0})
        (folder / OLD).mkdir()
        sources = dict.fromkeys(ROLES, source) | {OLD: releases.extract(OLD, folder / OLD)}
        self._fleets = [
            Fleet(folder, partial(self._command, role, sources[role])) for role in ROLES
        ]

    def run(self, rounds: int, firings: int) -> Report:
        """Let so many timers fire before each fault, and after the last."""
        faults = [*(partial(self._kill, fleet) for fleet in self._fleets), self._roll_back]
        with ExitStack() as stack:
            for proxy in self._deployment.proxies:
                proxy.follow(_lose_some_replies)
            for fleet in self._fleets:
                stack.enter_context(fleet.running(1))
            for fault in faults * rounds:
                self._wait_for_firings(firings)
                fault()
            self._wait_for_firings(firings)
            (self._folder / QUIET).touch()
            eventually(self._has_only_distant_timers, _TIMEOUT, 0.2)
        self._counts["lost replies"] = sum(proxy.hits for proxy in self._deployment.proxies)
        for proxy in self._deployment.proxies:
            proxy.recover()
        return self._judge()

    def _command(self, role: str, source: Path, _member: str) -> list[str]:
        program = [sys.executable, "-m", "tests.suites.chaos.timer_race_worker"]
        arguments = [role, self._deployment.uri, self._database.name, str(self._folder)]
        return ["/usr/bin/env", f"PYTHONPATH={source}", *program, *arguments]

    def _kill(self, fleet: Fleet) -> None:
        fleet.replace_exited()
        fleet.kill(*fleet.members)
        fleet.start()
        self._counts["kills"] += 1

    def _roll_back(self) -> None:
        with self._deployment.servers.lagging():
            time.sleep(_LAG)
            self._counts["rollbacks"] += self._deployment.servers.roll_back()

    def _wait_for_firings(self, number: int) -> None:
        """Wait for so many more, and for one in each process, which shows that it has started."""
        before = eventually(self._firings, _TIMEOUT)

        def has_advanced() -> bool:
            for fleet in self._fleets:
                fleet.replace_exited()
                assert not fleet.errors, fleet.errors[0]
            new = self._firings() - before
            return new.total() >= number and len(new) == len(ROLES)

        eventually(has_advanced, _TIMEOUT, 0.3)

    def _firings(self) -> Counter[str]:
        """Count them by role. The result is empty only if MongoDB has not answered."""
        with suppress(PyMongoError):
            entries = self._database.history.find({"action": "fire"}, ["role"])
            counts = Counter(dict.fromkeys(ROLES, 0))
            counts.update(each["role"] for each in entries)
            return counts
        return Counter()

    def _has_only_distant_timers(self) -> bool:
        with suppress(PyMongoError):
            is_near = {"delay": {"$lt": DISTANT * 1000 / 2}}  # milliseconds
            return not self._database.saferetry_outbox.find_one(is_near)
        return False

    def _judge(self) -> Report:
        entries = self._history.read()
        notes = (self._folder / NOTES).read_text().splitlines()
        damage = timer_history.errors(entries, self._history.stored_timers())
        damage += self._compare_effects(entries, notes)
        counts = timer_history.tally(entries)
        counts.update({f"of them by {role}": count for role, count in self._firings().items()})
        counts.update({"skipped firings": notes.count("timer:expire"), **self._counts})
        errors = [error for fleet in self._fleets for error in fleet.errors]
        errors += [f"a change has {note}" for note in notes if note.startswith("raised")]
        return Report(counts, damage, errors + timer_history.omissions(counts))

    def _compare_effects(self, entries: list[timer_history.Entry], notes: list[str]) -> list[str]:
        effects = list(self._database.effects.find())
        changes = Counter(each["event"] for each in effects if "event" in each)
        returned = {note.split()[1] for note in notes if note.startswith("returned")}
        fired = Counter(each["token"] for each in entries if each["action"] == "fire")
        written = Counter(each["token"] for each in effects if "token" in each)
        counts = {
            "changes have returned, but are lost": len(returned - changes.keys()),
            "changes took effect again": changes.total() - len(changes),
            "firings have committed in part": ((fired - written) + (written - fired)).total(),
        }
        return [f"{count} {fault}" for fault, count in counts.items() if count]


def _lose_some_replies(command: str, _frame: bytes) -> Fault | None:
    return Fault("close") if command in _WRITES and random.random() < _LOSS_SHARE else None


def race(topology: str, rounds: int, firings: int, mutant: str | None = None) -> Report:
    """Make a run on new servers, if `mutant` is given without the rule that has this name."""
    with (
        TemporaryDirectory(prefix="saferetry-race-") as name,
        TOPOLOGIES[topology]() as deployment,
    ):
        folder, source = Path(name), releases.CURRENT
        if mutant is not None:
            (chosen,) = (each for each in load_mutants() if each.rule == mutant)
            source = folder / "mutant"
            chosen.write(source)
        return _Race(deployment, folder, source).run(rounds, firings)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.suites.chaos.timer_race",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--topologies", nargs="+", choices=TOPOLOGIES, default=list(TOPOLOGIES))
    parser.add_argument("--rounds", type=int, default=10, help="of all faults")
    parser.add_argument("--firings", type=int, default=50, help="at least so many between faults")
    parser.add_argument("--mutant", help="the name of a rule")
    args = parser.parse_args()
    passed = True
    for topology in args.topologies:
        report = race(topology, args.rounds, args.firings, args.mutant)
        print(f"{topology}: {report}", flush=True)
        is_clean = not (report.damage or report.errors)
        passed = passed and (bool(report.damage) if args.mutant else is_clean)
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
