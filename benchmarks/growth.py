"""Check that a worker's CPU time, commands and memory grow no faster than its work.

Each case runs at three sizes, in a new process with a cap on its memory and its time. The figures
cover the whole of `App.run`. The program compares the two steps between the sizes, which leaves out
what any run costs: a unit of the second step must not cost much more than one of the first.
"""

import argparse
import json
import logging
import multiprocessing
import resource
import sys
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from dataclasses import dataclass, field
from itertools import batched
from typing import Any, NamedTuple

import pymongo
from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import OffsetSpec

from benchmarks.redrive import CommandCounter
from saferetry import App, MongoClient
from saferetry._tools.lab.mongod import Mongod
from tests.support import eventually, random_name
from tests.support.broker import Broker
from tests.support.shop import consumer_settings

MAX_BYTES = 2 * 2**30  # of a worker's data segment, which includes its threads' stacks
TIMEOUT = 240.0  # seconds for one run
MAX_GROWTH = 2.0  # of a unit's cost, from the first step to the second
LARGEST_PUBLISHED = 990_000  # bytes


class Cost(NamedTuple):
    """What one run has taken."""

    cpu_seconds: float
    commands: float
    peak_megabytes: float


NOISE = Cost(cpu_seconds=0.5, commands=50, peak_megabytes=30)


@dataclass(frozen=True)
class Run:
    """A backlog and its handler, which inserts one document for each message.

    Attributes:
        fails_every: The handler raises for each message whose number is a multiple of this.
        publishes: The bytes that the handler publishes for each message.
        options: Those of `@app.topic`.
    """

    messages: int
    partitions: int = 1
    id_length: int = 8
    padding: int = 0
    fails_every: int | None = None
    publishes: int = 0
    options: dict[str, Any] = field(default_factory=dict)

    @property
    def letters(self) -> int:
        return 0 if self.fails_every is None else len(range(0, self.messages, self.fails_every))

    def payload(self, number: int) -> str:
        event_id = str(number).zfill(self.id_length)
        return json.dumps({"n": number, "id": event_id, "text": "x" * self.padding})


LIST = {"batch": True}
KEYED = {**LIST, "key": "event.id", "same": ("event.n",)}

# The sizes of each case, and the run for one of them.
CASES: dict[str, tuple[tuple[int, int, int], Callable[[int], Run]]] = {
    "partitions": ((50, 200, 800), lambda n: Run(2 * n, partitions=n)),
    "letters": ((300, 1_000, 3_000), lambda n: Run(n, partitions=4, fails_every=1)),
    "letters-in-lists": ((30, 100, 300), lambda n: Run(20 * n, fails_every=20, options=KEYED)),
    "list-size": (
        (500, 5_000, 50_000),
        lambda n: Run(2 * n, options={**LIST, "max_batch_size": n}),
    ),
    "shared-size": ((500, 2_000, 8_000), lambda n: Run(n, options={"max_batch_size": n})),
    "longest-keys": (
        (500, 1_500, 4_500),
        lambda n: Run(2 * n, id_length=1_000, options={**KEYED, "max_batch_size": n}),
    ),
    "largest-published": (
        (10, 30, 90),
        lambda n: Run(n, publishes=LARGEST_PUBLISHED, options={"buffer_writes": True}),
    ),
    "backlog-megabytes": ((30, 90, 270), lambda n: Run(10 * n, partitions=8, padding=100_000)),
}


def produce(broker: Broker, name: str, run: Run) -> None:
    broker.create_topic(name, run.partitions)
    broker.create_topic(f"{name}.out")
    producer = Producer({"bootstrap.servers": broker.address, "log_level": 0})
    for numbers in batched(range(run.messages), 500, strict=False):
        for number in numbers:
            producer.produce(name, run.payload(number), partition=number % run.partitions)
        if producer.flush(TIMEOUT):
            sys.exit("Kafka did not accept the messages")


def define_handler(app: App, name: str, run: Run) -> None:
    rows = app.client[name].rows

    def row_for(event: dict) -> dict[str, int]:
        if run.fails_every and event["n"] % run.fails_every == 0:
            raise ValueError("invalid")
        if run.publishes:
            app.publish(f"{name}.out", bytes(run.publishes))
        return {"_id": event["n"]}

    def store_one(event: dict) -> None:
        rows.insert_one(row_for(event))

    def store_many(event: list[dict]) -> None:
        rows.insert_many([row_for(each) for each in event])

    register = app.topic(
        name, dead_letters=f"{name}.out", max_consecutive_failures=None, **run.options
    )
    register(store_many if run.options.get("batch") else store_one)


def work(settings: dict[str, Any], uri: str, name: str, run: Run) -> Cost:
    """Process the backlog in this process."""
    logging.disable(logging.ERROR)
    resource.setrlimit(resource.RLIMIT_DATA, (MAX_BYTES, MAX_BYTES))
    commands = CommandCounter()
    client = MongoClient(uri, w="majority", socketTimeoutMS=60_000, event_listeners=[commands])
    app = App(name, client, database=name)
    define_handler(app, name, run)
    with ThreadPoolExecutor(1) as thread:
        cpu_before = time.process_time()
        running = thread.submit(app.run, settings, workers=4, shutdown_timeout=TIMEOUT)

        def has_ended() -> bool:
            offsets = sum(each.offset or 0 for each in app.partitions())
            return running.done() or offsets == run.messages

        try:
            eventually(has_ended, TIMEOUT, interval=0.5)
        finally:
            app.stop()
        running.result()
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    megabytes = peak / (1e6 if sys.platform == "darwin" else 1e3)
    return Cost(time.process_time() - cpu_before, commands.count, megabytes)


def measure(broker: Broker, uri: str, run: Run) -> Cost:
    """Run a worker where nothing else has used memory, and check its rows and its messages."""
    name = random_name("growth")
    produce(broker, name, run)
    # A spawned process would inherit this one's peak.
    with ProcessPoolExecutor(1, multiprocessing.get_context("forkserver")) as pool:
        cost = pool.submit(work, consumer_settings(broker, {}), uri, name, run).result()
    with pymongo.MongoClient(uri) as client:
        rows = client[name].rows.count_documents({})
        client.drop_database(name)
    request = {TopicPartition(f"{name}.out", 0): OffsetSpec.latest()}
    [end] = broker.admin.list_offsets(request).values()
    expected = run.messages if run.publishes else run.letters
    if rows != run.messages - run.letters or end.result().offset < expected:
        raise RuntimeError("a row, a dead letter or a published message is missing")
    return cost


def too_steep(sizes: tuple[int, int, int], costs: list[Cost]) -> list[str]:
    """Return the figures whose second step exceeds what the first one lets one expect."""
    steps = (sizes[2] - sizes[1]) / (sizes[1] - sizes[0])
    return [
        figure
        for figure, noise, small, medium, large in zip(Cost._fields, NOISE, *costs, strict=True)
        if large - medium > MAX_GROWTH * steps * max(medium - small, noise)
    ]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.growth", description=__doc__)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    options = parser.parse_args()
    problems = []
    print(f"{'case':20}{'size':>8}{'messages':>10}{'CPU, s':>9}{'commands':>10}{'peak MB':>9}")
    with Mongod() as server, Broker() as broker:
        for case in options.cases:
            sizes, run_of = CASES[case]
            costs = []
            for size in sizes:
                run = run_of(size)
                costs.append(cost := measure(broker, server.uri, run))
                print(
                    f"{case:20}{size:8,}{run.messages:10,}{cost.cpu_seconds:9.2f}"
                    f"{cost.commands:10,}{cost.peak_megabytes:9.0f}",
                    flush=True,
                )
            problems += [f"{case}: {figure}" for figure in too_steep(sizes, costs)]
    if problems:
        sys.exit(f"These grow faster than the work: {', '.join(problems)}")


if __name__ == "__main__":
    main()
