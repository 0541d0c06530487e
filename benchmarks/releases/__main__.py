"""Compare this tree with the last release and with plain PyMongo, one feature at a time.

Each contender has its own process, and they take turns in short rounds. A figure is the median of
the rounds' ratios of this tree's time to the other's, so a figure above 1 means that it is slower.

The rows time these programs, with a sync and an async client on loopback:

- `update_many`: one call outside a handler. Plain PyMongo makes the same call.
- Result: an `@app.once` call that inserts an order and returns the value. Plain PyMongo inserts the
  order and a record with the value in `with_transaction`.
- Once: such a call with an event as its argument.
- Callbacks: such a call with `best_effort_on_commit`, each of whose callbacks increments a counter.
  On plain PyMongo, the caller does that afterwards.
- `publish`, record a call: such a call, which stores one message or one after-commit call while no
  worker runs. Plain PyMongo also inserts the value into an outbox, without any checks.
- Make a call: a worker's time from one call of its backlog to the next. Plain PyMongo claims a
  document, validates the value and deletes the document.
- Topic, batch: a backlog in one partition, with one insert for each message, from its sending until
  the last insert returns. Plain PyMongo polls, validates and inserts without a transaction.
- Shared, keyed: the same until the last commit. Shared means `max_batch_size=100`, and buffered
  `buffer_writes`. A message that fails does so after its insert, and goes to `on_failure`. Plain
  PyMongo ignores that failure. It has no keys, so its ratios include the whole price of `key=`.
  No message is a duplicate.

A line of an order has a `Decimal` and a float. Only models are annotated. The topics' rows include
the producer's time, which is the same for all contenders.
"""

from __future__ import annotations

import argparse
import re
import statistics
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.client import Timing, run_alternately
from benchmarks.releases import contender
from benchmarks.releases.cases import CASES
from benchmarks.releases.runtimes import AsyncRuntime, SyncRuntime
from saferetry._tools.lab.mongod import Mongod
from tests.compatibility.upgrade import releases
from tests.support import random_name
from tests.support.broker import Broker
from tests.support.kraft import KraftCluster

PLAIN = "PyMongo"
RELEASE = "release"
TREE = "this tree"
RUNTIMES = {"sync": SyncRuntime, "async": AsyncRuntime}

Processes = dict[str, ProcessPoolExecutor]


def measure(
    processes: Processes, case: str, broker: Broker | None, operations: int, rounds: int
) -> dict[str, list[Timing]]:
    """Return the timing of each round, by contender."""
    try:
        for process in processes.values():
            name = random_name("bench")
            if CASES[case].needs_kafka:
                broker.create_topic(name)
            process.submit(contender.open_case, case, name, broker and broker.address).result()
        return run_alternately(processes, partial(contender.run_round, operations), rounds)
    finally:
        for closed in [process.submit(contender.close_case) for process in processes.values()]:
            closed.result()


def print_header(release: str) -> None:
    print(f"{'':48}{'µs each':>16}{f'over {PLAIN}':>16}{f'over {release}':>16}")
    print(f"{'':48}" + 3 * f"{'wall':>8}{'CPU':>8}" + "   quartiles of the last")


def print_row(label: str, timings: dict[str, list[Timing]], operations: int) -> None:
    def ratios(other: str, clock: str) -> list[float]:
        pairs = zip(timings[TREE], timings[other], strict=True)
        return [getattr(ours, clock) / getattr(theirs, clock) for ours, theirs in pairs]

    clocks = ("wall", "cpu")
    row = f"{label:48}"
    for clock in clocks:
        seconds = statistics.median(getattr(timing, clock) for timing in timings[TREE])
        row += f"{1e6 * seconds / operations:8,.0f}"
    for other in (PLAIN, RELEASE):
        row += "".join(f"{statistics.median(ratios(other, clock)):8.2f}" for clock in clocks)
    low, _, high = statistics.quantiles(ratios(RELEASE, "cpu"), method="inclusive")
    print(f"{row}   {low:.2f} to {high:.2f}", flush=True)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.releases",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--release", default=releases.LAST, help="a version or a commit")
    parser.add_argument("--only", default="", metavar="PATTERN", help="select rows by their names")
    parser.add_argument("--rounds", type=int, default=15, help="measurements for each row")
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the size of a round")
    options = parser.parse_args()
    options.cases = [case for case in CASES if re.search(options.only, case)]
    if not options.cases:
        parser.error(f"--only matches none of these: {'; '.join(CASES)}")
    if options.rounds < 2:
        parser.error("--rounds must be at least 2")
    return options


def main() -> None:
    options = parse_options()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory()))
        earlier = releases.extract(options.release, folder)
        sources = {PLAIN: releases.CURRENT, RELEASE: earlier, TREE: releases.CURRENT}
        uri = stack.enter_context(Mongod()).uri
        processes: dict[str, Processes] = {mode: {} for mode in RUNTIMES}
        for mode, runtime in RUNTIMES.items():
            for name, source in sources.items():
                process = contender.start(source, runtime, uri, is_plain=name == PLAIN)
                processes[mode][name] = stack.enter_context(process)
        print_header(options.release)
        broker = None
        for case in options.cases:
            if CASES[case].needs_kafka and broker is None:
                broker = stack.enter_context(Broker(KraftCluster(1)))
            operations = max(1, round(options.scale * CASES[case].operations))
            for mode in RUNTIMES:
                timings = measure(processes[mode], case, broker, operations, options.rounds)
                print_row(f"{case}, {mode}", timings, operations)


if __name__ == "__main__":
    main()
