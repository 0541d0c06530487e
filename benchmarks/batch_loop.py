"""Measure what `@app.once()` costs a consumer loop that makes one bulk write for each poll.

Each variant is a consumer group of its own, in its own process, on one topic of Apache Kafka. The
variants alternate, so that a change in machine load affects all of them. The result is the median
over the rounds, on loopback and with a network delay to MongoDB. The stored data is then checked.
"""

from __future__ import annotations

import argparse
import json
import statistics
import time
import tracemalloc
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from multiprocessing import get_context

import pymongo

from benchmarks.client import WARM_UP_ROUNDS, Timing, print_ratios, run_alternately
from benchmarks.loops import (
    BY_HAND,
    CONFLUENT_KAFKA,
    IMPORT_ONLY,
    INBOX,
    LOOPS,
    ONCE,
    PARTITIONS,
    PLAIN,
    TOPIC,
    Loop,
)
from benchmarks.relay import LOOPBACK, mongodb_uris
from tests.support import random_name
from tests.support.broker import Broker
from tests.support.kraft import KraftCluster

ACCOUNTS = 10_000
CENTS = 100
POLL_SIZE = 500
LARGE_POLL_SIZE = 5_000
MESSAGES_PER_ROUND = 5_000


@dataclass(frozen=True)
class Variant:
    """A loop: its Kafka library, what protects its writes, and how many messages it polls."""

    library: str
    protection: str
    poll_size: int = POLL_SIZE


CONFLUENT_VARIANTS = [
    Variant(CONFLUENT_KAFKA, each) for each in (PLAIN, IMPORT_ONLY, BY_HAND, ONCE)
]
OTHER_VARIANTS = [
    Variant(library, each)
    for library in LOOPS
    if library != CONFLUENT_KAFKA
    for each in (PLAIN, ONCE)
]
GROWTH_VARIANTS = [Variant(CONFLUENT_KAFKA, ONCE, size) for size in (POLL_SIZE, LARGE_POLL_SIZE)]


@dataclass(frozen=True)
class Result:
    """What was measured of one variant.

    Attributes:
        peak_bytes: The peak of Python's allocations during a further round.
    """

    timings: list[Timing]
    peak_bytes: int


class ProcessState:
    """What the process of one variant keeps between rounds."""

    loop: Loop
    poll_size: int


_state = ProcessState()


def initialize_process(broker: str, uri: str, name: str, variant: Variant) -> None:
    _state.loop = LOOPS[variant.library](broker, uri, name, variant.protection)
    _state.poll_size = variant.poll_size


def run_round() -> Timing:
    wall_start = time.perf_counter()
    cpu_start = time.process_time()
    _state.loop.run(MESSAGES_PER_ROUND, _state.poll_size)
    return Timing(wall=time.perf_counter() - wall_start, cpu=time.process_time() - cpu_start)


def run_last_round() -> int:
    """Return the peak of Python's allocations, whose tracing slows a round down."""
    tracemalloc.start()
    run_round()
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    _state.loop.close()
    return peak


def payment_numbers(rounds: int) -> range:
    """Return a number for each message of the warm-up, the timed rounds and the last round."""
    return range((WARM_UP_ROUNDS + rounds + 1) * MESSAGES_PER_ROUND)


def fill_topic(broker: Broker, rounds: int) -> None:
    broker.create_topic(TOPIC, PARTITIONS)
    for partition in range(PARTITIONS):
        payments = (
            json.dumps({"account": number % ACCOUNTS, "cents": CENTS, "text": "x" * 250}).encode()
            for number in payment_numbers(rounds)[partition::PARTITIONS]
        )
        broker.produce_many(TOPIC, payments, partition=partition)


def check(database: pymongo.database.Database, variant: Variant, rounds: int) -> None:
    """Raise a `RuntimeError` unless each payment is credited once, and recorded if it must be."""
    numbers = payment_numbers(rounds)
    payments = Counter(number % ACCOUNTS for number in numbers)
    expected = [{"_id": each, "cents": CENTS * payments[each]} for each in range(ACCOUNTS)]
    if list(database.accounts.find().sort("_id")) != expected:
        raise RuntimeError(f"{variant} has stored the wrong balances")
    records = {ONCE: "saferetry_records", BY_HAND: INBOX}.get(variant.protection)
    if records and database[records].count_documents({}) != len(numbers):
        raise RuntimeError(f"{variant} does not have one record for each message")


def measure(broker: str, uri: str, variants: list[Variant], rounds: int) -> dict[Variant, Result]:
    """Let each variant consume the whole topic, and check what it has stored."""
    spawn = get_context("spawn")
    names = {variant: random_name("bench") for variant in variants}
    pools = {
        variant: ProcessPoolExecutor(1, spawn, initialize_process, (broker, uri, name, variant))
        for variant, name in names.items()
    }
    results = {}
    with pymongo.MongoClient(uri) as client:
        for name in names.values():
            client[name].accounts.insert_many({"_id": each, "cents": 0} for each in range(ACCOUNTS))
        timings = run_alternately(pools, run_round, rounds)
        for variant, pool in pools.items():
            with pool:
                results[variant] = Result(timings[variant], pool.submit(run_last_round).result())
            check(client[names[variant]], variant, rounds)
            client.drop_database(names[variant])
    return results


def print_libraries(network: str, results: dict[Variant, Result]) -> None:
    for library in dict.fromkeys(variant.library for variant in results):
        timings = {
            variant.protection: result.timings
            for variant, result in results.items()
            if variant.library == library
        }
        seconds = statistics.median(timing.wall for timing in timings[PLAIN])
        rate = MESSAGES_PER_ROUND / seconds
        print(f"\n{network}, {library}: {PLAIN} handles {rate:,.0f} messages/s")
        print_ratios(timings, PLAIN)


def print_growth(results: dict[Variant, Result]) -> None:
    print(f"\n{ONCE}, for each message{'time, µs':>12}{'client CPU, µs':>16}{'peak bytes':>12}")
    for variant, result in results.items():
        wall = statistics.median(each.wall for each in result.timings) / MESSAGES_PER_ROUND
        cpu = statistics.median(each.cpu for each in result.timings) / MESSAGES_PER_ROUND
        peak = result.peak_bytes / variant.poll_size
        label = f"polls of {variant.poll_size:,}"
        print(f"{label:29}{wall * 1e6:12.1f}{cpu * 1e6:16.1f}{peak:12,.0f}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.batch_loop", description=__doc__)
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=1, help="replica set size")
    parser.add_argument("--rounds", type=int, default=15, help="measurements per variant")
    options = parser.parse_args()
    with Broker(KraftCluster(1)) as broker, mongodb_uris(options.nodes) as uris:
        fill_topic(broker, options.rounds)
        for variants in (CONFLUENT_VARIANTS, OTHER_VARIANTS):
            for network, uri in uris.items():
                print_libraries(network, measure(broker.address, uri, variants, options.rounds))
        print_growth(measure(broker.address, uris[LOOPBACK], GROWTH_VARIANTS, options.rounds))


if __name__ == "__main__":
    main()
