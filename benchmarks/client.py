"""What saferetry costs, as ratios to plain PyMongo: ``python -m benchmarks.client [--nodes 3] [--rounds 30]``.

Each way has a process of its own, as in a user's program: Python makes code slower that sees objects of several kinds. They
take turns, so that a machine that gets slower slows all of them; the median of the rounds counts.
"""

from __future__ import annotations

import argparse
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from itertools import count
from multiprocessing import get_context
from typing import Any

import pymongo
from pymongo.read_concern import ReadConcern
from pymongo.write_concern import WriteConcern

from saferetry import App, MongoClient
from saferetry._demo.mongod import Mongod
from tests.support.replica_set import ReplicaSet

CALLS = 100
Way = Callable[[int], object]
_here: dict[str, Any] = {}  # the way of this process, and its numbers


def two_writes(client: Any, number: int, session: Any = None) -> None:
    """Do what is measured."""
    client.bench.lines.insert_one({"order": number, "text": "x" * 500}, session=session)
    client.bench.stock.update_one({"_id": 1}, {"$inc": {"left": -1}}, session=session)


def bare(client: Any) -> Way:
    """Use a client alone."""
    return lambda number: two_writes(client, number)


def inbox_by_hand(client: Any) -> Way:
    """Do what users write without saferetry: a transaction with an entry for each message."""
    client.bench.inbox.create_index("at", expireAfterSeconds=86_400)

    def call(number: int) -> None:
        def work(session: Any) -> None:
            client.bench.inbox.insert_one({"_id": number, "at": time.time()}, session=session)
            two_writes(client, number, session)

        with client.start_session() as session:
            session.with_transaction(work, ReadConcern("local"), WriteConcern("majority"))

    return call


def once(client: Any) -> Way:
    """Decorate the function."""

    @App("bench", client, database="bench").once(key="number")
    def call(number: int) -> None:
        two_writes(client, number)

    return call


WAYS: dict[str, tuple[Any, Callable[[Any], Way]]] = {
    "plain PyMongo": (pymongo.MongoClient, bare),
    "plain PyMongo again": (pymongo.MongoClient, bare),
    "import swapped": (MongoClient, bare),
    "with_transaction and an inbox": (pymongo.MongoClient, inbox_by_hand),
    "@app.once": (MongoClient, once),
}


def start(uri: str, name: str) -> None:
    """Get one way ready in this process."""
    kind, way = WAYS[name]
    client = kind(uri, w="majority", socketTimeoutMS=10_000)
    client.bench.stock.update_one({"_id": 1}, {"$inc": {"left": 1}}, upsert=True)
    _here.update(call=way(client), numbers=count(time.time_ns()))


def one_round() -> tuple[float, float]:
    """Return the seconds that some calls take, and those of this process's CPU."""
    wall, cpu = time.perf_counter(), time.process_time()
    for _ in range(CALLS):
        _here["call"](next(_here["numbers"]))
    return time.perf_counter() - wall, time.process_time() - cpu


def measure(uri: str, rounds: int) -> None:
    """Print throughput and client CPU of each way, as medians of the rounds' ratios."""
    pools = {
        name: ProcessPoolExecutor(1, get_context("spawn"), start, (uri, name)) for name in WAYS
    }
    found: dict[str, list[tuple[float, float]]] = {name: [] for name in WAYS}
    for turn in range(-2, rounds):  # the first two warm up
        for name in WAYS if turn % 2 else reversed(WAYS):
            took = pools[name].submit(one_round).result()
            if turn >= 0:
                found[name].append(took)
    for pool in pools.values():
        pool.shutdown()
    plain, *others = WAYS
    print(
        f"{'way':32}{'throughput':>12}{'client CPU':>12}   (of plain PyMongo, median and quartiles)"
    )
    for name in others:
        pairs = list(zip(found[name], found[plain], strict=True))
        speed = statistics.quantiles([theirs[0] / ours[0] for ours, theirs in pairs], n=4)
        cpu_use = statistics.quantiles([ours[1] / theirs[1] for ours, theirs in pairs], n=4)
        spread = f"({speed[0]:.2f} to {speed[2]:.2f}; {cpu_use[0]:.2f} to {cpu_use[2]:.2f})"
        print(f"{name:32}{speed[1]:12.2f}{cpu_use[1]:12.2f}   {spread}")


def main() -> None:
    """Start a server and measure."""
    parser = argparse.ArgumentParser(prog="bench", description=__doc__)
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=20)
    options = parser.parse_args()
    with Mongod() if options.nodes == 1 else ReplicaSet(options.nodes, proxied=False) as server:
        measure(server.uri, options.rounds)


if __name__ == "__main__":
    main()
