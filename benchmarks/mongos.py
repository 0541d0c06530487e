"""Measure healthy bulk writes through mongos, relative to plain PyMongo.

The collection has a hashed shard key and two shards. As in `benchmarks.client`, each variant runs
in its own process, the variants alternate, and the result is the median over the rounds.
"""

from __future__ import annotations

import argparse
import time
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from typing import NamedTuple

import pymongo
from pymongo import UpdateOne
from pymongo.collection import Collection

from benchmarks.client import BASELINE, IMPORT, Timing, print_ratios, run_alternately
from saferetry import MongoClient
from tests.support.sharded import ShardedCluster

CLIENTS = {
    BASELINE: pymongo.MongoClient,
    "plain PyMongo (noise check)": pymongo.MongoClient,
    IMPORT: MongoClient,
}


class Workload(NamedTuple):
    """The bulk writes of one round, each of which has `size` upserts."""

    calls: int
    size: int
    is_ordered: bool


# Many short rounds cancel a drift of the machine better than a few long ones.
WORKLOADS = {
    "500 unordered upserts": Workload(calls=1, size=500, is_ordered=False),
    "500 ordered upserts": Workload(calls=1, size=500, is_ordered=True),
    "10 unordered upserts": Workload(calls=10, size=10, is_ordered=False),
    "10 ordered upserts": Workload(calls=5, size=10, is_ordered=True),
}


class ProcessState:
    """What the process of one variant keeps between rounds."""

    collection: Collection
    workload: Workload


_state = ProcessState()


def initialize_process(uri: str, login: dict[str, str], variant: str, workload: Workload) -> None:
    client = CLIENTS[variant](uri, w="majority", socketTimeoutMS=10_000, **login)
    _state.collection = client.bench.products
    _state.workload = workload


def run_round() -> Timing:
    calls, size, is_ordered = _state.workload
    requests = [UpdateOne({"_id": key}, {"$inc": {"sold": 1}}, upsert=True) for key in range(size)]
    wall_start = time.perf_counter()
    cpu_start = time.process_time()
    for _ in range(calls):
        _state.collection.bulk_write(requests, ordered=is_ordered)
    return Timing(wall=time.perf_counter() - wall_start, cpu=time.process_time() - cpu_start)


def measure(
    uri: str, login: dict[str, str], workload: Workload, rounds: int
) -> dict[str, list[Timing]]:
    """Return the timing of each round, by variant."""
    pools = {
        variant: ProcessPoolExecutor(
            1, get_context("spawn"), initialize_process, (uri, login, variant, workload)
        )
        for variant in CLIENTS
    }
    timings = run_alternately(pools, run_round, rounds)
    for pool in pools.values():
        pool.shutdown()
    return timings


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.mongos", description=__doc__)
    parser.add_argument("--rounds", type=int, default=100, help="measurements per variant")
    options = parser.parse_args()
    with ShardedCluster() as cluster:
        login = cluster.create_database("bench")
        cluster.admin.admin.command("shardCollection", "bench.products", key={"_id": "hashed"})
        for name, workload in WORKLOADS.items():
            timings = measure(cluster.uri(router=0), login, workload, options.rounds)
            print(f"\n{name}")
            print_ratios(timings, BASELINE)


if __name__ == "__main__":
    main()
