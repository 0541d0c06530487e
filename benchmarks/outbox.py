"""Measure the outbox on Apache Kafka: the cost of publishing, and the relay's rate and latency.

The handler's variants alternate, so that a change in machine load affects all of them.
"""

from __future__ import annotations

import argparse
import logging
import multiprocessing
import random
import resource
import statistics
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import closing, contextmanager, nullcontext
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

from confluent_kafka import Message
from pymongo.database import Database

import saferetry
from benchmarks.workloads import PARTITIONS, SALE, encoded_orders
from saferetry import App
from saferetry._lab.mongod import Mongod
from saferetry._outbox.relay.loop import Relay
from tests.compatibility.upgrade import releases
from tests.support import random_name
from tests.support.broker import Broker
from tests.support.kraft import KraftCluster
from tests.support.shop import FAST_JOIN_SETTINGS
from tests.support.topic_reader import open_reader

PAYLOAD = b"x" * 300
HANDLED_MESSAGES = 2_000
PAIRED_MESSAGES = 10_000
WARM_UP_BATCHES = 16
LATENCY_SAMPLES = 60
FILL_BATCH = 5_000
COMPARED_BACKLOG = 50_000

BASELINE = "without publish"
STAGING = "publish, no relay"
RELAYING = "publish, relay in the process"


@contextmanager
def open_app(uri: str, name: str) -> Iterator[App]:
    """Provide an app whose database and output topic have its name."""
    with saferetry.MongoClient(uri, w="majority") as client:
        yield App(name, client, database=name)


def create_output(broker: Broker) -> str:
    """Create an output topic and return its name."""
    name = random_name("outbox")
    broker.create_topic(name, PARTITIONS)
    return name


def create_filled_topic(broker: Broker, numbers: range) -> str:
    """Create a topic with these orders, and return its name."""
    topic = random_name("orders")
    broker.create_topic(topic, PARTITIONS)
    for partition in range(PARTITIONS):
        broker.produce_many(topic, encoded_orders(numbers, partition), partition=partition)
    return topic


def committed_messages(database: Database, app_name: str) -> int:
    """Return the sum of the offsets that an app has stored for its partitions."""
    partitions = database.saferetry_progress.find({"_id.app": app_name, "next": {"$gt": 0}})
    return sum(partition["next"] for partition in partitions)


@contextmanager
def running(app: App, address: str) -> Iterator[None]:
    """Run an app in the background."""
    with ThreadPoolExecutor(1) as pool:
        run = pool.submit(app.run, {"bootstrap.servers": address, **FAST_JOIN_SETTINGS})
        try:
            yield
        finally:
            app.stop()
        run.result()


def fill(app: App, count: int) -> None:
    """Publish `count` messages."""

    @app.once(key="first")
    def publish_many(first: int) -> None:
        for number in range(first, min(first + FILL_BATCH, count)):
            app.publish(app.name, PAYLOAD, key=str(number))

    for first in range(0, count, FILL_BATCH):
        publish_many(first)


def handler_rate(broker: Broker, uri: str, variant: str) -> float:
    """Return the messages per second of a handler with `max_batch_size=100` and two writes."""
    topic = create_filled_topic(broker, range(HANDLED_MESSAGES))
    call_times = []
    nearly_done = threading.Event()
    idle_relay = patch.object(Relay, "_compete") if variant == STAGING else nullcontext()
    with open_app(uri, create_output(broker)) as app:
        database = app.client[app.name]

        @app.topic(topic, max_batch_size=100)
        def handle(message: Message) -> None:
            call_times.append(time.perf_counter())
            SALE.store(database, message)
            if variant != BASELINE:
                app.publish(app.name, PAYLOAD, key=str(message.offset()))
            if len(call_times) == HANDLED_MESSAGES:
                nearly_done.set()

        if variant != BASELINE:
            fill(app, 1)  # creates the indexes, and makes the relay active from the start
        with idle_relay, running(app, broker.address):
            nearly_done.wait()  # polling earlier would take CPU time from the consumer
            while committed_messages(database, app.name) < HANDLED_MESSAGES:
                time.sleep(0.005)
            return HANDLED_MESSAGES / (time.perf_counter() - call_times[0])


def paired_publishing_ratio(broker: Broker, uri: str) -> float:
    """Return the throughput of a handler that publishes over one that does not, without a relay.

    Separate runs differ by more than this cost. Here one worker alternates between the batches of
    both handlers, and each is charged the time from the previous commit to its own.
    """
    plain_topic = create_filled_topic(broker, range(PAIRED_MESSAGES))
    publishing_topic = create_filled_topic(broker, range(PAIRED_MESSAGES, 2 * PAIRED_MESSAGES))
    handled = []  # the topic of each message
    commits = []  # the time, and how many messages had been handled

    def on_event(event: saferetry.events.Event) -> None:
        if event.kind == "done":
            commits.append((time.perf_counter(), len(handled)))

    with open_app(uri, create_output(broker)) as app:
        database = app.client[app.name]

        @app.topic(plain_topic, max_batch_size=100)
        def store(message: Message) -> None:
            handled.append(plain_topic)
            SALE.store(database, message)

        @app.topic(publishing_topic, max_batch_size=100)
        def store_and_publish(message: Message) -> None:
            handled.append(publishing_topic)
            SALE.store(database, message)
            app.publish(app.name, PAYLOAD, key=str(message.offset()))

        fill(app, 1)  # creates the indexes
        stop_listening = saferetry.events.listen(on_event)
        with patch.object(Relay, "_compete"), running(app, broker.address):
            while len(handled) < 2 * PAIRED_MESSAGES:
                time.sleep(0.5)
        stop_listening()

    seconds = Counter()
    messages = Counter()
    for (started, first), (ended, last) in pairwise(commits[WARM_UP_BATCHES:]):
        seconds[handled[first]] += ended - started
        messages[handled[first]] += last - first
    rates = {topic: messages[topic] / seconds[topic] for topic in messages}
    return rates[publishing_topic] / rates[plain_topic]


def drain(address: str, uri: str, name: str) -> tuple[float, float]:
    """Relay a backlog, and return the messages per second and this process's peak memory in MB."""
    with open_app(uri, name) as app:
        remaining = app.client[name].saferetry_outbox.estimated_document_count
        backlog = remaining()
        with running(app, address):
            # Counting the start would flatter the larger backlog.
            while (count := remaining()) == backlog:
                time.sleep(0.02)
            started = time.perf_counter()
            while remaining():
                time.sleep(0.05)
            rate = count / (time.perf_counter() - started)
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return rate, peak / (1e6 if sys.platform == "darwin" else 1e3)


def drain_in_new_process(broker: Broker, uri: str, backlog: int) -> tuple[float, float]:
    """Publish a backlog, and call `drain` where nothing else has used memory."""
    name = create_output(broker)
    with open_app(uri, name) as app:
        fill(app, backlog)
    # A spawned process would inherit this one's peak.
    with ProcessPoolExecutor(1, multiprocessing.get_context("forkserver")) as pool:
        return pool.submit(drain, broker.address, uri, name).result()


def report_drains_against(release: str, broker: Broker, uri: str, rounds: int) -> None:
    """Print this relay's rate over that of an earlier release, from alternating drains."""
    program = "import sys, benchmarks.outbox as b; print(b.drain(*sys.argv[1:])[0])"

    def rate_of(source: Path) -> float:
        name = create_output(broker)
        with open_app(uri, name) as app:
            fill(app, COMPARED_BACKLOG)
        root = Path(__file__).parents[1]
        arguments = ("-c", program, broker.address, uri, name)
        return float(releases.python(*arguments, source=source, cwd=root))

    with TemporaryDirectory() as folder:
        sources = [releases.extract(release, Path(folder)), releases.CURRENT]
        rate_of(releases.CURRENT)  # warms the broker up
        ratios = []
        for number in range(rounds):
            rates = {source: rate_of(source) for source in sources[:: -1 if number % 2 else 1]}
            earlier, current = (rates[source] for source in sources)
            ratios.append(current / earlier)
            print(f"{release}: {earlier:.0f}/s, now: {current:.0f}/s", flush=True)
    spread = f"({min(ratios):.2f} to {max(ratios):.2f})"
    print(f"drain rate over that of {release}: {statistics.median(ratios):.2f} {spread}")


def latencies(broker: Broker, uri: str) -> list[float]:
    """Return the milliseconds from each call's commit to a `read_committed` consumer."""
    name = create_output(broker)
    samples = []
    with open_app(uri, name) as app, closing(open_reader(broker, name)) as reader:

        @app.once(key="number")
        def publish_one(number: int) -> None:
            app.publish(name, PAYLOAD, key=str(number))

        with running(app, broker.address):
            for number in range(LATENCY_SAMPLES + 1):
                time.sleep(random.uniform(0, 0.1))  # out of step with the relay's polls
                publish_one(number)
                committed = time.perf_counter()
                while reader.poll().error():
                    pass
                samples.append(1000 * (time.perf_counter() - committed))
    return samples[1:]  # the first one has waited for the relay to start


def report_handlers(broker: Broker, uri: str, rounds: int) -> float:
    """Print each variant's median rate and ratio, and return the rate of publishing."""
    rates: dict[str, list[float]] = {BASELINE: [], STAGING: [], RELAYING: []}
    for _ in range(rounds):
        for variant, measured in rates.items():
            measured.append(handler_rate(broker, uri, variant))
    print(f"{'max_batch_size=100':30}{'messages/s':>12}{'ratio':>8}")
    for variant, measured in rates.items():
        ratios = [rate / baseline for rate, baseline in zip(measured, rates[BASELINE], strict=True)]
        print(f"{variant:30}{statistics.median(measured):12.0f}{statistics.median(ratios):8.2f}")
    return statistics.median(rates[STAGING])


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.outbox", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="measurements per handler variant")
    parser.add_argument("--backlogs", type=int, nargs="*", default=[50_000, 500_000])
    parser.add_argument("--against", choices=releases.COMMITS, help="only compare the drain rate")
    options = parser.parse_args()
    logging.disable()
    with Broker(KraftCluster(1)) as broker, Mongod() as server:
        if options.against:
            report_drains_against(options.against, broker, server.uri, options.rounds)
            return
        deciles = statistics.quantiles(latencies(broker, server.uri), n=10)
        print(f"latency: median {deciles[4]:.0f} ms, 90th percentile {deciles[8]:.0f} ms\n")
        publishing = report_handlers(broker, server.uri, options.rounds)
        ratios = [paired_publishing_ratio(broker, server.uri) for _ in range(options.rounds)]
        spread = f"({min(ratios):.2f} to {max(ratios):.2f})"
        print(f"{'no relay, alternating batches':42}{statistics.median(ratios):8.2f} {spread}")
        print(f"\n{'backlog':30}{'messages/s':>12}{'to publish':>12}{'peak MB':>10}")
        for backlog in options.backlogs:
            rate, memory = drain_in_new_process(broker, server.uri, backlog)
            print(f"{backlog:<30,}{rate:12.0f}{rate / publishing:12.1f}{memory:10.0f}")


if __name__ == "__main__":
    main()
