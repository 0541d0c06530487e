"""Times how long running consumers need for a backlog, in the same way for all of them.

A consumer first stores one message of each partition, which shows that it has started. Its backlog
lies behind those in an open Kafka transaction. The time runs from the commit of that transaction
until another process reads each partition's last order with a majority read concern. It therefore
includes all fetching and no start-up. Afterwards the stored data is checked.

The time includes one short list for each partition of a `batch=True` handler, whose lists begin
small. The server's CPU time is what `serverStatus` reports for the same period.
"""

from __future__ import annotations

import argparse
import logging
import statistics
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial
from multiprocessing import get_context
from multiprocessing.synchronize import Event
from typing import Any

import pymongo
from confluent_kafka import ConsumerGroupState, Producer
from pymongo.database import Database

from benchmarks.consumers import Job, consume_with_app, consume_with_pymongo
from benchmarks.relay import DELAY, LOOPBACK, NETWORKS
from benchmarks.workloads import PARTITIONS, Workload, encoded_orders
from tests.support import eventually, random_name
from tests.support.broker import Broker

# The backlogs of consumers that write each message alone, and in bulk. Each takes a few seconds.
SMALL_BACKLOG = 400
LARGE_BACKLOG = 24_000

_TIMEOUT = 180.0  # seconds
_CHECK_INTERVAL = 0.02  # seconds; a shorter one would take CPU time from the consumer
_SETTLING_TIME = 0.5  # seconds in which a group's members begin to fetch their new partitions


@dataclass(frozen=True)
class Variant:
    """One consumer with one workload.

    Attributes:
        consume: Works on a job until the event is set, in a process of its own.
        messages: The backlog of each measurement.
        warm_up: The backlog of a first run, which is not counted; by default a quarter of that.
        group: If each worker is a member of a consumer group, that group's name, with `{}` for the
            job's. The backlog appears only when each member has its share of the partitions.
    """

    name: str
    workload: Workload
    consume: Callable[[Job, Event], None]
    messages: int
    workers: int = 1
    warm_up: int | None = None
    is_exactly_once: bool = False
    group: str | None = None


def plain_loop(workload: Workload, workers: int = 1) -> Variant:
    """Return the baseline of all variants with this workload and concurrency."""
    name = "plain loop" if workers == 1 else f"plain loop, {workers} threads"
    return Variant(name, workload, consume_with_pymongo, workers * SMALL_BACKLOG, workers)


def plain_bulk_loop(workload: Workload) -> Variant:
    """Return a plain loop that writes each poll in bulk."""
    consume = partial(consume_with_pymongo, batch=True)
    return Variant("plain loop with bulk writes", workload, consume, LARGE_BACKLOG)


def topic_handler(workload: Workload, messages: int, workers: int = 1, **options: Any) -> Variant:
    """Return an `@app.topic` with these options."""
    shown = options if workers == 1 else {**options, "workers": workers}
    name = ", ".join(["@app.topic", *(f"{option}={value}" for option, value in shown.items())])
    consume = partial(consume_with_app, **options)
    return Variant(name, workload, consume, messages, workers, is_exactly_once=True)


class ProcessState:
    """What the process of one variant keeps between runs."""

    stop: Event


_state = ProcessState()


def _initialize_process(stop: Event) -> None:
    logging.disable(logging.WARNING)  # an app warns of each partition's first start
    _state.stop = stop


def _consume(consume: Callable[[Job, Event], None], job: Job) -> None:
    consume(job, _state.stop)


class Comparison:
    """Measures variants in turn, so that a change in machine load affects all of them.

    Attributes:
        rates: The messages a second in each round, by variant and network.
        server_cpu: Likewise, the primary's seconds of CPU time for each message.
    """

    def __init__(
        self, variants: Sequence[Variant], broker: Broker, uris: dict[str, str], scale: float
    ) -> None:
        self.rates = {variant: {network: [] for network in NETWORKS} for variant in variants}
        self.server_cpu = {variant: {network: [] for network in NETWORKS} for variant in variants}
        self._broker = broker
        self._uris = uris
        self._scale = scale
        spawn = get_context("spawn")
        self._stop = spawn.Event()
        self._processes = {
            variant: ProcessPoolExecutor(1, spawn, _initialize_process, (self._stop,))
            for variant in variants
        }
        self._observer = pymongo.MongoClient(uris[LOOPBACK], readConcernLevel="majority")
        self._producer = Producer(
            {
                "bootstrap.servers": broker.address,
                "transactional.id": "backlog",
                "transaction.timeout.ms": int(2_000 * _TIMEOUT),
                "log_level": 0,
            }
        )
        self._producer.init_transactions(_TIMEOUT)

    def close(self) -> None:
        """End the variants' processes."""
        for process in self._processes.values():
            process.shutdown()
        self._observer.close()

    def warm_up(self) -> None:
        """Run each variant once without counting it."""
        for variant in self.rates:
            self._measure(variant, LOOPBACK, variant.warm_up or variant.messages // 4)

    def run_round(self) -> None:
        """Measure each variant on each network, and report the progress on stderr."""
        for network in NETWORKS:
            for variant, rates in self.rates.items():
                rate, server_cpu = self._measure(variant, network, variant.messages)
                rates[network].append(rate)
                self.server_cpu[variant][network].append(server_cpu)
                label = f"{network}, {variant.workload.name}: {variant.name}"
                print(f"{rate:8,.0f} messages/s  {label}", file=sys.stderr)

    def rate(self, variant: Variant, network: str) -> float:
        """Return a variant's median of messages a second."""
        return statistics.median(self.rates[variant][network])

    def server_microseconds(self, variant: Variant, network: str) -> float:
        """Return a variant's median of the primary's CPU time for each message."""
        return 1e6 * statistics.median(self.server_cpu[variant][network])

    def ratio(self, variant: Variant, network: str, reference: Variant | None = None) -> float:
        """Return the median of the rounds' ratios to a reference, by default to the plain loop."""
        reference = reference or plain_loop(variant.workload, variant.workers)
        pairs = zip(self.rates[variant][network], self.rates[reference][network], strict=True)
        return statistics.median(rate / reference_rate for rate, reference_rate in pairs)

    def print_rates(self) -> None:
        """Print a table for each workload."""
        print(f"Each pair is {LOOPBACK} / {DELAY}. The plain loop has as many threads as workers.")
        workload = None
        for variant in self.rates:
            if variant.workload != workload:
                workload = variant.workload
                print(f"\n{workload.name:62}{'messages/s':>18}{'over plain loop':>18}")
            rates = " / ".join(f"{self.rate(variant, each):,.0f}" for each in NETWORKS)
            print(f"{variant.name:62}{rates:>18}{self.format_ratios(variant):>18}")

    def format_ratios(self, variant: Variant, reference: Variant | None = None) -> str:
        """Return the ratios on all networks as text."""
        return " / ".join(f"{self.ratio(variant, each, reference):.2f}" for each in NETWORKS)

    def _measure(self, variant: Variant, network: str, messages: int) -> tuple[float, float]:
        """Run once and check the data. Return the rate, and the server's CPU time for a message."""
        name = random_name("speed")
        count = max(PARTITIONS, round(messages * self._scale))
        first, backlog = range(PARTITIONS), range(PARTITIONS, PARTITIONS + count)
        self._broker.create_topic(name, PARTITIONS)
        self._produce_uncommitted(name, first)
        self._producer.commit_transaction(_TIMEOUT)
        self._produce_uncommitted(name, backlog)

        database = self._observer[name]
        uri = self._uris[network]
        job = Job(name, self._broker.address, uri, variant.workload, variant.workers)
        self._stop.clear()
        run = self._processes[variant].submit(_consume, variant.consume, job)
        try:
            _wait_until_stored(database, first, run)
            if database.orders.count_documents({}) != len(first):
                raise RuntimeError(f"{variant.name} reads uncommitted messages")
            shares = self._wait_for_shares(variant, name)
            started, cpu_before = time.perf_counter(), self._server_seconds()
            self._producer.commit_transaction(_TIMEOUT)
            _wait_until_stored(database, backlog[-PARTITIONS:], run)
            seconds, cpu = time.perf_counter() - started, self._server_seconds() - cpu_before
            if self._shares(variant, name) != shares:
                raise RuntimeError(f"the group of {variant.name} has rebalanced during the run")
            if len(shares) > 1:
                counts = [sum(each % PARTITIONS in its for each in backlog) for its in shares]
                print(f"{'':8} {variant.name}: its members have stored {counts}", file=sys.stderr)
        finally:
            self._stop.set()
        run.result()
        variant.workload.check(database, range(backlog.stop))
        self._observer.drop_database(name)
        return count / seconds, cpu / count

    def _server_seconds(self) -> float:
        usage = self._observer.admin.command("serverStatus")["extra_info"]
        return (usage["user_time_us"] + usage["system_time_us"]) / 1e6

    def _shares(self, variant: Variant, name: str) -> list[set[int]]:
        """Return the partitions of each member of a variant's group, if it has a stable one."""
        if variant.group is None:
            return []
        [future] = self._broker.admin.describe_consumer_groups(
            [variant.group.format(name)]
        ).values()
        group = future.result()
        if group.state is not ConsumerGroupState.STABLE:
            return []
        members = sorted(group.members, key=lambda member: member.member_id)
        return [{each.partition for each in one.assignment.topic_partitions} for one in members]

    def _wait_for_shares(self, variant: Variant, name: str) -> list[set[int]]:
        """Wait for all members. The first keeps every partition until its next heartbeat."""
        if variant.group is None:
            return []
        expected = [PARTITIONS // variant.workers] * variant.workers
        eventually(lambda: list(map(len, self._shares(variant, name))) == expected, _TIMEOUT, 0.1)
        time.sleep(_SETTLING_TIME)
        return self._shares(variant, name)

    def _produce_uncommitted(self, topic: str, numbers: range) -> None:
        self._producer.begin_transaction()
        for partition in range(PARTITIONS):
            for value in encoded_orders(numbers, partition):
                self._producer.produce(topic, value, partition=partition)
            self._producer.flush(_TIMEOUT)  # a failed delivery makes the commit fail


def _wait_until_stored(database: Database, numbers: range, run: Future[None]) -> None:
    def are_stored() -> bool:
        if run.done():
            raise RuntimeError("the consumer has ended early") from run.exception()
        found = database.orders.distinct("_id", {"_id": {"$in": list(numbers)}})
        return len(found) == len(numbers)

    eventually(are_stored, _TIMEOUT, _CHECK_INTERVAL)


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that all comparisons have."""
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=1, help="replica set size")
    parser.add_argument("--rounds", type=int, default=3, help="measurements per variant")
    parser.add_argument(
        "--scale", type=float, default=1.0, help="multiplies each backlog; 0.02 to try it out"
    )
