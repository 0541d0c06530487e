"""Measure `saferetry dead-letters redrive` on Apache Kafka: its commands, its rate and its memory.

The whole command runs in a new process, including its two readings of the dead-letter topic. Each
letter makes an insert and an `$inc`. The stored data is checked afterwards.

A redrive holds 1,000 letters or 16 MB at a time.
"""

from __future__ import annotations

import argparse
import io
import multiprocessing
import resource
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import redirect_stderr, redirect_stdout, suppress
from dataclasses import dataclass
from types import SimpleNamespace

import pymongo
from confluent_kafka import Message, Producer
from pymongo.monitoring import CommandListener

from benchmarks.workloads import PARTITIONS, SALE, encoded_orders
from saferetry import App, MongoClient
from saferetry._tools.cli.main import main as command_line
from saferetry._tools.lab.mongod import Mongod
from saferetry._worker.consumer.processing import batch
from saferetry._worker.consumer.processing.dead_letters import letter_headers
from saferetry._worker.consumer.processing.redrive_record import RedriveRecords
from tests.support import random_name
from tests.support.broker import Broker
from tests.support.kraft import KraftCluster

MAX_COMMANDS = 0.2  # for each letter of a buffered topic
MAX_GROWTH = 1.1  # of the peak memory, from the smallest backlog to the largest
UNBATCHED_LETTERS = 1_000
TIMEOUT = 120.0  # seconds


@dataclass(frozen=True)
class Case:
    """One redrive.

    Attributes:
        counts_cpu_time: Whether a batch's time limit ignores the time given to other processes.
    """

    letters: int
    is_buffered: bool
    counts_cpu_time: bool = False


@dataclass(frozen=True)
class Result:
    """The cost of one redrive."""

    commands_per_letter: float
    letters_per_second: float
    peak_megabytes: float


class CommandCounter(CommandListener):
    """Counts commands without keeping them."""

    count = 0

    def started(self, _event: object) -> None:
        self.count += 1

    def succeeded(self, _event: object) -> None:
        pass

    def failed(self, _event: object) -> None:
        pass


def leave_letters(broker: Broker, client: pymongo.MongoClient, name: str, count: int) -> None:
    """Store what consumers leave behind when messages fail in all partitions at the same time."""
    broker.create_topic(f"{name}.dead")
    producer = Producer({"bootstrap.servers": broker.address, "enable.idempotence": True})
    redrives = RedriveRecords(client, name, name)
    partitions = [encoded_orders(range(count), each) for each in range(PARTITIONS)]
    records = []
    for offset, values in enumerate(zip(*partitions, strict=True)):
        for partition, value in enumerate(values):
            message = Message(name, partition, offset, None, value)
            headers = letter_headers(name, message, KeyError())
            producer.produce(f"{name}.dead", value, headers=headers)
            records.append({"_id": redrives.of(message).id, "replays": 0, "at": None})
        if offset % 10_000 == 0:
            producer.flush(TIMEOUT)
    if producer.flush(TIMEOUT):
        sys.exit("Kafka did not accept the letters")
    redrives.collection.insert_many(records)
    client[name].saferetry_progress.insert_many(
        {"_id": {"app": name, "topic": name, "id": "", "partition": each}, "next": count}
        for each in range(PARTITIONS)
    )


def redrive(address: str, uri: str, name: str, case: Case) -> Result:
    """Run the command in this process."""
    count = case.letters
    if case.counts_cpu_time:
        batch.clock = SimpleNamespace(monotonic=time.thread_time)
    commands = CommandCounter()
    app = App(name, MongoClient(uri, w="majority", event_listeners=[commands]), database=name)
    database = app.client[name]

    @app.topic(name, dead_letters=f"{name}.dead", buffer_writes=case.is_buffered)
    def handle(message: Message) -> None:
        SALE.store(database, message)

    sys.modules["service"] = SimpleNamespace(app=app)
    sys.argv = ["saferetry", "dead-letters", "redrive", "service:app", "--kafka", address, "--yes"]
    output = io.StringIO()
    started = time.perf_counter()
    with redirect_stdout(output), redirect_stderr(output), suppress(SystemExit):
        command_line()
    seconds = time.perf_counter() - started
    if f"{count} redriven, 0 failed again" not in output.getvalue():
        raise RuntimeError(f"the redrive has failed:\n{output.getvalue()}")
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    megabytes = peak / (1e6 if sys.platform == "darwin" else 1e3)
    return Result(commands.count / count, count / seconds, megabytes)


def measure(broker: Broker, uri: str, case: Case) -> Result:
    """Redrive letters where nothing else has used memory, and print a row."""
    name, count = random_name("redrive"), case.letters
    with pymongo.MongoClient(uri, w="majority") as client:
        leave_letters(broker, client, name, count)
        # A spawned process would inherit this one's peak.
        with ProcessPoolExecutor(1, multiprocessing.get_context("forkserver")) as pool:
            result = pool.submit(redrive, broker.address, uri, name, case).result()
        SALE.check(client[name], range(count))
        client.drop_database(name)
    label = "buffer_writes=True" if case.is_buffered else "no batching"
    print(
        f"{label:22}{count:10,}{result.commands_per_letter:18.3f}"
        f"{result.letters_per_second:12,.0f}{result.peak_megabytes:10.1f}"
    )
    return result


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.redrive", description=__doc__)
    parser.add_argument("--letters", type=int, nargs="+", default=[10_000, 100_000])
    parser.add_argument(
        "--cpu-time", action="store_true", help="on a busy machine: end batches by CPU time"
    )
    options = parser.parse_args()
    counts = sorted(options.letters)
    if any(count <= 0 or count % PARTITIONS for count in counts):
        parser.error(f"--letters must be positive multiples of {PARTITIONS}")
    with Broker(KraftCluster(1)) as broker, Mongod() as server:
        print(f"{'topic':22}{'letters':>10}{'commands each':>18}{'letters/s':>12}{'peak MB':>10}")
        measure(broker, server.uri, Case(UNBATCHED_LETTERS, is_buffered=False))
        cases = [
            Case(count, is_buffered=True, counts_cpu_time=options.cpu_time) for count in counts
        ]
        results = [measure(broker, server.uri, case) for case in cases]
    if any(result.commands_per_letter > MAX_COMMANDS for result in results):
        sys.exit(f"a buffered letter has taken more than {MAX_COMMANDS} commands")
    if results[-1].peak_megabytes > MAX_GROWTH * results[0].peak_megabytes:
        sys.exit("the memory grows with the number of letters")


if __name__ == "__main__":
    main()
