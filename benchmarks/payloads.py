"""Measure what saferetry costs with an ordinary order of 2.2 KB, relative to plain PyMongo.

Each row is a program that decodes orders and upserts them, on loopback. In a run, its two variants
have a new process each, and take turns. A run's figure is the ratio of its rounds' sums, so that it
includes the rare full garbage collections. The result is the median of the runs.

The rows have the order of the table in docs/performance.md, which describes them. Only the last two
read from Kafka. The others build the message objects of kafka-python and FastStream in the process.
The stored orders are checked in each run.

The share under locks is the part of the client's CPU time between sending a transaction's first
write and the reply to its commit. It comes from further rounds, on a client with a listener.

`--rows poll-models --profile 20` profiles one row.
To measure another release, give its commit to `make run`, as in `COMMIT=48eee60b`.
"""

from __future__ import annotations

import argparse
import cProfile
import logging
import pstats
import statistics
import sys
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import cache
from multiprocessing import get_context
from pathlib import Path

import saferetry
from benchmarks import order_programs as programs
from benchmarks.order_programs import Cost, KeyedCall, Poll, Program, Setting, TopicConsumer
from benchmarks.orders import encoded_order
from saferetry._tools.lab.mongod import Mongod
from tests.support.broker import Broker
from tests.support.kraft import KraftCluster

ROWS: dict[str, Callable[[Setting], Program]] = {
    "import-only": lambda setting: programs.ImportOnly(setting, programs.models()),
    "poll-decoded-inside": lambda setting: Poll(setting, programs.decoded_inside()),
    "poll-validated-inside": lambda setting: Poll(setting, programs.validated_inside()),
    "poll-dicts": lambda setting: Poll(setting, programs.dicts()),
    "poll-models": lambda setting: Poll(setting, programs.models()),
    "poll-dataclasses": lambda setting: Poll(setting, programs.dataclasses()),
    "poll-beanie": lambda setting: Poll(setting, programs.beanie_documents(setting.uri)),
    "faststream": programs.FastStreamBatch,
    "call-dict": lambda setting: KeyedCall(setting, programs.dicts()),
    "call-model": lambda setting: KeyedCall(setting, programs.models()),
    "call-dataclass": lambda setting: KeyedCall(setting, programs.dataclasses()),
    "call-beanie": lambda setting: KeyedCall(setting, programs.beanie_documents(setting.uri)),
    "topic-single": lambda setting: TopicConsumer(setting, batch=False),
    "topic-batch": lambda setting: TopicConsumer(setting, batch=True),
}
# These need Apache Kafka. Their rounds are long and warm themselves up, so a run has only one.
TOPIC_ROWS = frozenset({"topic-single", "topic-batch"})


@dataclass(frozen=True)
class Run:
    """The mean cost of an order on plain PyMongo, on saferetry, and there with the listener."""

    plain: Cost
    protected: Cost
    watched: Cost


@cache
def program_of(row: str, setting: Setting) -> Program:
    """Return this process's program for a row, warmed up."""
    logging.disable(logging.WARNING)  # an app warns of each partition's first start
    program = ROWS[row](setting)
    if row not in TOPIC_ROWS:
        program.run_round()
    return program


def run_round(row: str, setting: Setting) -> Cost:
    return program_of(row, setting).run_round()


def new_process() -> ProcessPoolExecutor:
    """Return a process that has run no program, forked from one that has only the imports."""
    context = get_context("forkserver")
    context.set_forkserver_preload([programs.__name__, Broker.__module__])
    return ProcessPoolExecutor(1, context)


def mean_of(costs: list[Cost]) -> Cost:
    return Cost(
        statistics.mean(cost.wall for cost in costs),
        statistics.mean(cost.cpu for cost in costs),
        statistics.mean(cost.locked_cpu for cost in costs),
    )


def measure(row: str, plain: Setting, rounds: int) -> Run:
    """Make one run of a row."""
    protected = replace(plain, on_saferetry=True)
    watched = replace(protected, watches_locks=True)
    rounds = 1 if row in TOPIC_ROWS else rounds
    costs: dict[Setting, list[Cost]] = {plain: [], protected: [], watched: []}
    with new_process() as first, new_process() as second:
        turns = [(first, plain), (second, protected)] * rounds
        for process, setting in turns + [(second, watched)] * max(1, rounds // 2):
            costs[setting].append(process.submit(run_round, row, setting).result())
    return Run(*map(mean_of, costs.values()))


def print_row(row: str, runs: list[Run]) -> None:
    plain_cpu = statistics.median(run.plain.cpu for run in runs)
    throughput = statistics.median(run.plain.wall / run.protected.wall for run in runs)
    ratios = [run.protected.cpu / run.plain.cpu for run in runs]
    locked = statistics.median(run.watched.locked_cpu / run.watched.cpu for run in runs)
    print(
        f"{row:24}{plain_cpu * 1e6:14.0f}{throughput:12.2f}{statistics.median(ratios):12.1f}"
        f"{locked:13.0%}   {min(ratios):.1f} to {max(ratios):.1f}",
        flush=True,
    )


def print_profile(row: str, setting: Setting, lines: int) -> None:
    """List the functions in which a round on saferetry spends the most time of their own."""
    program = program_of(row, setting)
    handle = program.handle
    profile = cProfile.Profile()
    program.handle = lambda values: profile.runcall(handle, values)
    program.run_round()
    print(row)
    pstats.Stats(profile).strip_dirs().sort_stats("tottime").print_stats(lines)
    sys.stdout.flush()


def start_broker(stack: ExitStack) -> str:
    """Run Apache Kafka with a topic of orders, and return its address."""
    broker = stack.enter_context(Broker(KraftCluster(1)))
    broker.create_topic(programs.TOPIC, 1)
    broker.produce_many(programs.TOPIC, map(encoded_order, range(programs.TOPIC_SIZE)), partition=0)
    return broker.address


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.payloads", description=__doc__)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS), metavar="ROW")
    parser.add_argument("--runs", type=int, default=3, help="pairs of processes for each row")
    parser.add_argument("--rounds", type=int, default=3, help="turns of each process in a run")
    parser.add_argument(
        "--profile", type=int, metavar="N", help="instead, list each row's N costliest functions"
    )
    parser.epilog = f"The rows are {', '.join(ROWS)}. The last two have no profile."
    options = parser.parse_args()
    print(f"saferetry {saferetry.__version__} in {Path(saferetry.__file__).parent}", flush=True)
    with ExitStack() as stack:
        port = stack.enter_context(Mongod()).port
        plain = Setting(
            f"mongodb://127.0.0.1:{port}/?directConnection=true&w=majority", "", on_saferetry=False
        )
        if options.profile:
            for row in options.rows:
                if row not in TOPIC_ROWS:
                    with new_process() as process:
                        setting = replace(plain, on_saferetry=True)
                        process.submit(print_profile, row, setting, options.profile).result()
            return
        print(
            f"{'row':24}{'plain CPU, µs':>14}{'throughput':>12}{'client CPU':>12}"
            f"{'under locks':>13}   client CPU of the runs"
        )
        for row in options.rows:
            if row in TOPIC_ROWS and not plain.broker:
                plain = replace(plain, broker=start_broker(stack))
            print_row(row, [measure(row, plain, options.rounds) for _ in range(options.runs)])


if __name__ == "__main__":
    main()
