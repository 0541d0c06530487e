"""Measure the throughput and client CPU time of saferetry relative to plain PyMongo.

Each variant runs in its own process, as it would in an application, because CPython runs code more
slowly when it sees several types. The variants alternate, so that a change in machine load affects
all of them. The result is the median over the rounds, on loopback and with a network delay.
"""

from __future__ import annotations

import argparse
import statistics
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import count
from multiprocessing import get_context

import pymongo
from pymongo.client_session import ClientSession
from pymongo.read_concern import ReadConcern
from pymongo.write_concern import WriteConcern

from benchmarks.relay import mongodb_uris
from saferetry import App, MongoClient

CALLS_PER_ROUND = 100
WARM_UP_ROUNDS = 2

Workload = Callable[[int], object]  # called with a unique order number


@dataclass(frozen=True)
class Timing:
    """The duration of one round, in seconds."""

    wall: float
    cpu: float


class ProcessState:
    """What the process of one variant keeps between rounds."""

    workload: Workload
    numbers: Iterator[int]


_state = ProcessState()


def two_writes(
    client: pymongo.MongoClient, number: int, session: ClientSession | None = None
) -> None:
    """Insert one document and update another: the work that every variant does."""
    client.bench.lines.insert_one({"order": number, "text": "x" * 500}, session=session)
    client.bench.stock.update_one({"_id": 1}, {"$inc": {"left": -1}}, session=session)


def client_only(client: pymongo.MongoClient) -> Workload:
    """Write without a transaction."""
    return lambda number: two_writes(client, number)


def manual_inbox(client: pymongo.MongoClient) -> Workload:
    """Write in a transaction with an inbox document per message, as one would without saferetry."""
    client.bench.inbox.create_index("at", expireAfterSeconds=86_400)

    def call(number: int) -> None:
        def callback(session: ClientSession) -> None:
            client.bench.inbox.insert_one({"_id": number, "at": time.time()}, session=session)
            two_writes(client, number, session)

        with client.start_session() as session:
            session.with_transaction(callback, ReadConcern("local"), WriteConcern("majority"))

    return call


def manual_record(client: pymongo.MongoClient) -> Workload:
    """Send the five commands of `@app.once` by hand: lookup, two writes, record and commit."""
    records = client.bench.get_collection("records", read_concern=ReadConcern("majority"))
    records.create_index("expires", expireAfterSeconds=0)

    def call(number: int) -> None:
        record_id = {"app": "bench", "handler": "call", "key": str(number)}

        def callback(session: ClientSession) -> None:
            two_writes(client, number, session)
            expires = datetime.now(UTC) + timedelta(days=14)
            record = {"_id": record_id, "result": None, "expires": expires}
            records.insert_one(record, session=session)

        if records.find_one({"_id": record_id}) is None:
            with client.start_session(causal_consistency=False) as session:
                session.with_transaction(callback, ReadConcern("local"), WriteConcern("majority"))

    return call


def idempotent_handler(client: MongoClient) -> Workload:
    """Write in a handler that is decorated with `@app.once`."""

    @App("bench", client, database="bench").once(key="number")
    def call(number: int) -> None:
        two_writes(client, number)

    return call


BASELINE = "plain PyMongo"
IMPORT = "saferetry.MongoClient"
BY_HAND = "the same five commands by hand"
ONCE = "@app.once"
# The client class and the workload factory of each variant.
VARIANTS = {
    BASELINE: (pymongo.MongoClient, client_only),
    "plain PyMongo (noise check)": (pymongo.MongoClient, client_only),
    IMPORT: (MongoClient, client_only),
    "with_transaction and an inbox": (pymongo.MongoClient, manual_inbox),
    BY_HAND: (pymongo.MongoClient, manual_record),
    ONCE: (MongoClient, idempotent_handler),
}


def initialize_process(uri: str, variant: str) -> None:
    client_class, create_workload = VARIANTS[variant]
    client = client_class(uri, w="majority", socketTimeoutMS=10_000)
    client.bench.stock.update_one({"_id": 1}, {"$inc": {"left": 1}}, upsert=True)
    _state.workload = create_workload(client)
    _state.numbers = count(time.time_ns())


def run_round() -> Timing:
    wall_start = time.perf_counter()
    cpu_start = time.process_time()
    for _ in range(CALLS_PER_ROUND):
        _state.workload(next(_state.numbers))
    return Timing(wall=time.perf_counter() - wall_start, cpu=time.process_time() - cpu_start)


def measure(uri: str, rounds: int) -> dict[str, list[Timing]]:
    """Return the timing of each round, by variant."""
    pools = {
        variant: ProcessPoolExecutor(1, get_context("spawn"), initialize_process, (uri, variant))
        for variant in VARIANTS
    }
    timings = run_alternately(pools, run_round, rounds)
    for pool in pools.values():
        pool.shutdown()
    return timings


def run_alternately[K](
    pools: dict[K, ProcessPoolExecutor], one_round: Callable[[], Timing], rounds: int
) -> dict[K, list[Timing]]:
    """Run each round in each variant's process in turn, and return the times."""
    timings = {variant: [] for variant in pools}
    for round_number in range(-WARM_UP_ROUNDS, rounds):
        order = pools if round_number % 2 else reversed(pools)
        for variant in order:
            timing = pools[variant].submit(one_round).result()
            if round_number >= 0:
                timings[variant].append(timing)
    return timings


def print_ratios(timings: dict[str, list[Timing]], reference: str) -> None:
    """Print the median and quartiles of each variant's per-round ratio to the reference."""
    legend = f"(relative to {reference}; median and quartiles)"
    print(f"{'variant':32}{'throughput':>12}{'client CPU':>12}   {legend}")
    for variant, rounds in timings.items():
        if variant == reference:
            continue
        pairs = list(zip(rounds, timings[reference], strict=True))
        speed_ratios = [baseline.wall / timing.wall for timing, baseline in pairs]
        cpu_ratios = [timing.cpu / baseline.cpu for timing, baseline in pairs]
        speed_low, speed, speed_high = statistics.quantiles(speed_ratios, n=4)
        cpu_low, cpu, cpu_high = statistics.quantiles(cpu_ratios, n=4)
        spread = f"({speed_low:.2f} to {speed_high:.2f}; {cpu_low:.2f} to {cpu_high:.2f})"
        print(f"{variant:32}{speed:12.2f}{cpu:12.2f}   {spread}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.client", description=__doc__)
    parser.add_argument("--nodes", type=int, default=1, help="replica set size")
    parser.add_argument("--rounds", type=int, default=20, help="measurements per variant")
    options = parser.parse_args()
    with mongodb_uris(options.nodes) as uris:
        for network, uri in uris.items():
            timings = measure(uri, options.rounds)
            print(f"\n{network}")
            print_ratios(timings, BASELINE)
            print_ratios({variant: timings[variant] for variant in (BY_HAND, ONCE)}, BY_HAND)


if __name__ == "__main__":
    main()
