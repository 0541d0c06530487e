"""Measure how fast one consumer starts many partitions on Apache Kafka, and the memory it needs.

Times count from the call of `run`. For the memory, handlers block while a backlog is fetched.
"""

from __future__ import annotations

import argparse
import logging
import multiprocessing
import resource
import sys
import threading
import time
from concurrent.futures import ProcessPoolExecutor

from confluent_kafka import Message, Producer

from saferetry import App, MongoClient
from saferetry._lab.mongod import Mongod
from tests.support import eventually, random_name
from tests.support.broker import Broker
from tests.support.kraft import KraftCluster

TOPIC = "wide"
TIMEOUT = 300.0  # seconds
FILL_TIME = 15.0  # seconds
MESSAGE_SIZE = 10_000  # bytes


def produce(broker: str, partitions: int, count: int, size: int) -> None:
    """Append `count` messages to every partition."""
    producer = Producer({"bootstrap.servers": broker, "enable.idempotence": True, "log_level": 0})
    for partition in range(partitions):
        for _ in range(count):
            producer.produce(TOPIC, bytes(size), partition=partition)
        if producer.flush(TIMEOUT):
            sys.exit("Kafka did not accept the messages")


def measure(name: str, uri: str, settings: dict[str, str], partitions: int, *, stall: bool) -> str:
    """Run one consumer in this process, and describe its start and its peak memory."""
    logging.disable(logging.WARNING)
    app = App(name, MongoClient(uri), database="wide")
    seen: set[int | None] = set()
    release = threading.Event()

    @app.topic(TOPIC)
    def note(message: Message) -> None:
        seen.add(message.partition())
        if stall:
            release.wait()

    runner = threading.Thread(target=app.run, args=(settings,), kwargs={"workers": 4})
    started = time.perf_counter()
    runner.start()
    try:
        eventually(app.status, TIMEOUT)
        result = f"ready after {time.perf_counter() - started:.1f} s"
        if stall:
            time.sleep(FILL_TIME)
        else:
            eventually(lambda: len(seen) == partitions, TIMEOUT)
            result += f", a message of each partition after {time.perf_counter() - started:.1f} s"
    finally:
        app.stop()
        release.set()
        runner.join()
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return f"{result}, peak {peak / (1e6 if sys.platform == 'darwin' else 1e3):.0f} MB"


def main() -> None:
    """Print one line for each kind of start, and two for stalled handlers."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--partitions", type=int, default=1_000)
    parser.add_argument("--backlog", type=int, default=100, help="messages of 10 kB per partition")
    arguments = parser.parse_args()
    partitions = arguments.partitions

    with Mongod() as mongod, Broker(KraftCluster()) as kafka:
        kafka.create_topic(TOPIC, partitions)

        def report(label: str, name: str, protocol: str, *, stall: bool = False) -> None:
            settings = {"bootstrap.servers": kafka.address, "group.protocol": protocol}
            # A new process each time, since the peak memory cannot be reset.
            with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
                run = pool.submit(measure, name, mongod.uri, settings, partitions, stall=stall)
                print(f"{protocol}, {label}: {run.result()}", flush=True)

        for protocol in ("classic", "consumer"):
            name = random_name("wide")
            for label in ("first start", "restart"):
                produce(kafka.address, partitions, count=1, size=10)
                report(label, name, protocol)
        for halves in (1, 2):
            count = arguments.backlog // 2
            produce(kafka.address, partitions, count, MESSAGE_SIZE)
            backlog = halves * partitions * count * MESSAGE_SIZE / 1e6
            report(f"stalled behind {backlog:.0f} MB", random_name("wide"), "classic", stall=True)


if __name__ == "__main__":
    main()
