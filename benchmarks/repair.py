"""Measure `saferetry seek --forget-keys` on Apache Kafka: its time and its peak memory.

Each message of a topic with four partitions has a record, whose key is random, like a UUID. The
records are inserted directly, because a worker would take much longer. The dry run and the repair
of the latest messages then each run in a new process, and the remaining records are checked.
"""

import argparse
import hashlib
import io
import json
import multiprocessing
import os
import resource
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import batched, product
from pathlib import Path
from types import SimpleNamespace

import pymongo
from confluent_kafka import Message, Producer

from benchmarks.workloads import PARTITIONS
from saferetry import App, MongoClient
from saferetry._base.steps import run
from saferetry._tools.cli.main import main as command_line
from saferetry._tools.lab.mongod import Mongod
from saferetry._worker.consumer.admin.seek import positions
from saferetry._worker.registry import registry_of
from tests.support import random_name
from tests.support.broker import Broker
from tests.support.kraft import KraftCluster

MAX_GROWTH = 1.1  # of the first window's peak memory, from the fewest records to the most
PAGE_LENGTH = 20_000  # messages that are loaded together
PADDING = "x" * 250  # for messages of about 300 bytes
TIMEOUT = 120.0  # seconds


@dataclass(frozen=True)
class Cost:
    """What one command has taken."""

    seconds: float
    peak_megabytes: float


def create_app(uri: str, name: str) -> App:
    app = App(name, MongoClient(uri, w="majority", socketTimeoutMS=60_000), database=name)

    @app.topic(name, key="movement.id", same=("movement.units",))
    def move(movement: dict) -> None: ...

    return app


def load(broker: Broker, uri: str, name: str, count: int) -> None:
    """Produce messages, and store the records and the offsets that a worker would leave."""
    app = create_app(uri, name)
    registry = registry_of(app)
    run(registry.records.prepare())
    keys = registry.topics[0].keys
    broker.create_topic(name, PARTITIONS)
    producer = Producer({"bootstrap.servers": broker.address, "enable.idempotence": True})
    now = datetime.now(UTC)
    dates = {"created": now, "expires": now + timedelta(days=7)}
    places = product(range(count // PARTITIONS), range(PARTITIONS))
    with pymongo.MongoClient(uri, w=1) as client:
        for page in batched(places, PAGE_LENGTH, strict=False):
            records = []
            for offset, partition in page:
                key = hashlib.sha256(f"{partition}/{offset}".encode()).hexdigest()[:32]
                movement = {"id": key, "units": 1, "note": PADDING}
                value = json.dumps(movement).encode()
                producer.produce(name, value, partition=partition)
                claim = keys.claim_of(name, Message(name, partition, offset, None, value), movement)
                keys.describe(claim, movement)
                records.append(claim.record | dates)
            client[name].saferetry_records.insert_many(records)
            if producer.flush(TIMEOUT):
                sys.exit("Kafka did not accept the messages")
    for position in positions(app.client, name, name, name, {"bootstrap.servers": broker.address}):
        run(position.store.advance(count // PARTITIONS))
    app.client.close()


def seek(uri: str, name: str, *options: str) -> Cost:
    """Run the command in this process."""
    sys.modules["service"] = SimpleNamespace(app=create_app(uri, name))
    sys.argv = ["saferetry", "seek", "service:app", name, "--forget-keys", *options]
    remarks = io.StringIO()
    started = time.perf_counter()
    with Path(os.devnull).open("w") as output, redirect_stdout(output), redirect_stderr(remarks):
        try:
            command_line()
        except SystemExit as ending:
            if ending.code:
                raise RuntimeError(f"{ending.code}\n{remarks.getvalue()}") from None
    seconds = time.perf_counter() - started
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return Cost(seconds, peak / (1e6 if sys.platform == "darwin" else 1e3))


def measure(broker: Broker, uri: str, count: int, windows: list[int]) -> list[float]:
    """Repair ever larger windows, print a row for each, and return the peaks of memory."""
    name, peaks = random_name("repair"), []
    load(broker, uri, name, count)
    with pymongo.MongoClient(uri, w="majority") as client:
        kept = count
        for window in windows:
            start = ("--kafka", broker.address, "--from", str((kept - window) // PARTITIONS))
            costs = []
            for options in ("--dry-run", "--json"), ("--yes",):
                # A spawned process would inherit this one's peak.
                with ProcessPoolExecutor(1, multiprocessing.get_context("forkserver")) as pool:
                    costs.append(pool.submit(seek, uri, name, *start, *options).result())
            dry_run, repair = costs
            peaks.append(max(each.peak_megabytes for each in costs))
            print(
                f"{kept:10,}{window:12,}{dry_run.seconds:12.1f}{repair.seconds:12.1f}"
                f"{peaks[-1]:10.1f}",
                flush=True,
            )
            kept -= window
            if client[name].saferetry_records.count_documents({}) != kept:
                sys.exit("the repair has not forgotten exactly the window's keys")
        client.drop_database(name)
    return peaks


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.repair", description=__doc__)
    parser.add_argument("--records", type=int, nargs="+", default=[100_000, 1_000_000])
    parser.add_argument(
        "--windows", type=int, nargs="+", default=[1_000, 90_000], help="messages in each repair"
    )
    options = parser.parse_args()
    counts, windows = sorted(options.records), options.windows
    if any(each <= 0 or each % PARTITIONS for each in [*counts, *windows]):
        parser.error(f"--records and --windows must be positive multiples of {PARTITIONS}")
    if sum(windows) > counts[0]:
        parser.error("the windows together must not exceed the fewest records")
    with Broker(KraftCluster(1)) as broker, Mongod() as server:
        print(f"{'records':>10}{'forgotten':>12}{'dry run, s':>12}{'repair, s':>12}{'peak MB':>10}")
        peaks = [measure(broker, server.uri, count, windows) for count in counts]
    if peaks[-1][0] > MAX_GROWTH * peaks[0][0]:
        sys.exit("the memory grows with the number of records")


if __name__ == "__main__":
    main()
