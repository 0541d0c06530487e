"""Measure the client CPU time of bulk writes that follow a failed one, relative to plain PyMongo.

Each round first fails a bulk write and catches its error. It then times unrelated batches of the
same size into the same collection, which the guard against repeated writes must rule out cheaply.
The last part times small bulk writes of `$inc` after many such writes have been rejected halfway.
Each variant has its own process, and the variants alternate, as in `benchmarks.client`.
"""

from __future__ import annotations

import argparse
import random
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from multiprocessing import get_context
from typing import Any

import pymongo
from pymongo import UpdateOne
from pymongo.collection import Collection
from pymongo.errors import BulkWriteError

from benchmarks.client import BASELINE, IMPORT, Timing, print_ratios, run_alternately
from saferetry import MongoClient
from saferetry._lab.mongod import Mongod

BATCH_SIZE = 500
BATCHES_PER_ROUND = 5
DIMENSIONS = 384
REJECTIONS = (15, 150)
INCREMENTS_PER_ROUND = 50
CLIENTS = {BASELINE: pymongo.MongoClient, IMPORT: MongoClient}

Batch = list[dict[str, Any]]


def embeddings() -> Batch:
    """Return large documents, where any work for each value would show."""
    vector = [random.random() for _ in range(DIMENSIONS)]
    return [{"text": random.random(), "vector": vector} for _ in range(BATCH_SIZE)]


def events() -> Batch:
    """Return small documents, where any work for each document or call would show."""
    return [{"value": random.random(), "at": datetime.now(UTC)} for _ in range(BATCH_SIZE)]


def meet_duplicate(rows: Collection, batch: Batch) -> None:
    """Insert a batch whose last document repeats the first."""
    rows.insert_many([*batch[:-1], batch[0]], ordered=False)


def miss_write_concern(rows: Collection, batch: Batch) -> None:
    """Insert a batch with an unknown outcome, which the guard remembers."""
    rows.with_options(write_concern=pymongo.WriteConcern("no such tag")).insert_many(batch)


FAILURES = {"a caught duplicate": meet_duplicate, "an unknown outcome": miss_write_concern}


class ProcessState:
    """What the process of one variant keeps between rounds."""

    rows: Collection


_state = ProcessState()


def connect(uri: str, variant: str) -> None:
    _state.rows = CLIENTS[variant](uri, w="majority", socketTimeoutMS=60_000).bench.rows


def run_round(fail: Callable[[Collection, Batch], None], new_batch: Callable[[], Batch]) -> Timing:
    rows = _state.rows
    rows.drop()
    try:
        fail(rows, new_batch())
    except BulkWriteError:
        batches = [new_batch() for _ in range(BATCHES_PER_ROUND)]
    else:
        raise AssertionError("the first bulk write must fail")
    wall_start = time.perf_counter()
    cpu_start = time.process_time()
    for batch in batches:
        rows.insert_many(batch, ordered=False)
    return Timing(wall=time.perf_counter() - wall_start, cpu=time.process_time() - cpu_start)


def increments(last: str) -> list[UpdateOne]:
    """Return increments of nine random counters, and of one more."""
    keys = [*random.sample(range(100_000), 9), last]
    return [UpdateOne({"_id": key}, {"$inc": {"n": 1}}, upsert=True) for key in keys]


def run_round_of_increments(rejections: int) -> Timing:
    rows = _state.rows
    rows.drop()  # which makes the guard forget the previous round
    rows.insert_one({"_id": "bad", "n": "text"})
    for _ in range(rejections):
        with suppress(BulkWriteError):
            rows.bulk_write(increments("bad"))
    batches = [increments("good") for _ in range(INCREMENTS_PER_ROUND)]
    wall_start = time.perf_counter()
    cpu_start = time.process_time()
    for batch in batches:
        rows.bulk_write(batch)
    return Timing(wall=time.perf_counter() - wall_start, cpu=time.process_time() - cpu_start)


def compare(title: str, uri: str, one_round: Callable[[], Timing], rounds: int) -> None:
    pools = {
        name: ProcessPoolExecutor(1, get_context("spawn"), connect, (uri, name)) for name in CLIENTS
    }
    timings = run_alternately(pools, one_round, rounds)
    for pool in pools.values():
        pool.shutdown()
    print(f"\n{title}")
    print_ratios(timings, BASELINE)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.after_failure", description=__doc__)
    parser.add_argument("--rounds", type=int, default=20, help="measurements per variant")
    options = parser.parse_args()
    with Mongod() as server:
        for failure, fail in FAILURES.items():
            for new_batch in (embeddings, events):
                title = f"{new_batch.__name__} after {failure}"
                compare(title, server.uri, partial(run_round, fail, new_batch), options.rounds)
        for rejections in REJECTIONS:
            title = f"increments after {rejections} rejected ones"
            compare(title, server.uri, partial(run_round_of_increments, rejections), options.rounds)


if __name__ == "__main__":
    main()
