"""Time the commands and `saferetry.testing` at a usual size, and at ten and a hundred times that.

Each case runs in a new process, on this tree and on `--before`. The two run at the same time, each
with a MongoDB of its own, so the program needs two cores, as well as Linux and Apache Kafka.
A row has the CPU seconds of the process and of MongoDB, the commands to MongoDB, the peak memory,
and for a command its longest silence on a terminal. A command's figures include Python's start.
A test's do not, except for the memory, but its server time includes its setup.

A run is ended at `--limit`, and its figures until then are marked with ">". `saferetry demo` has no
size, and is left out.
"""

import argparse
import json
import operator
import os
import pty
import re
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import pymongo

from benchmarks.repeated_writes import server_cpu_seconds
from benchmarks.tools import commands, testing
from benchmarks.tools.commands import Site
from saferetry._tools.lab.mongod import Mongod
from tests.support import random_name
from tests.support.broker import Broker
from tests.support.kraft import KraftCluster
from tests.support.sessions import abort_transactions

ROOT = Path(__file__).parents[2]
COLUMNS = f"{'CPU s':>8}{'server':>7}{'commands':>9}{'MB':>5}{'silent':>7}"


class Run(NamedTuple):
    status: int | None  # None if it was ended at the limit
    output: str
    longest_silence: float


def watch(command: list[str], environment: dict[str, str], limit: float) -> Run:
    """Run a process on a terminal, on which the commands show their progress."""
    reader, terminal = pty.openpty()
    output = bytearray()
    silence, is_late = 0.0, False
    with subprocess.Popen(
        command, cwd=ROOT, env=environment, stdin=terminal, stdout=terminal, stderr=terminal
    ) as process:
        os.close(terminal)
        started = heard = time.monotonic()
        while True:
            if not is_late and time.monotonic() > started + limit:
                is_late = True
                process.send_signal(signal.SIGUSR2)
            if select.select([reader], [], [], 0.1)[0]:
                silence, heard = max(silence, time.monotonic() - heard), time.monotonic()
                try:
                    output += os.read(reader, 2**16)
                except OSError:  # the process has closed its terminal
                    break
    os.close(reader)
    return Run(None if is_late else process.returncode, output.decode(errors="replace"), silence)


@dataclass
class Tree:
    """A release's source, and the servers on which it is measured."""

    source: Path
    broker: Broker
    server: Mongod
    admin: pymongo.MongoClient
    limit: float  # seconds
    late_case: str | None = None  # its larger sizes are not run

    def prepare(self, case: str, size: int) -> Callable[[], str]:
        """Store a case's data, and return the function that runs it and returns its columns."""
        if case == self.late_case:
            return lambda: "not run".rjust(len(COLUMNS))
        site = Site(self.broker, self.server.uri, self.admin, random_name("tools"))
        if command := commands.CASES.get(case):
            arguments = ["cli", *command.prepare(site, size)]
        else:
            arguments = ["testing", case, str(size)]
        return partial(self._measure, site, case, size, arguments)

    def _measure(self, site: Site, case: str, size: int, arguments: list[str]) -> str:
        environment = {
            **os.environ,
            "PYTHONPATH": str(self.source),
            "TERM": "xterm",
            "BENCHMARK_URI": site.uri,
            "BENCHMARK_NAME": site.name,
        }
        command = commands.CASES.get(case)
        status, proof = (command.status, command.proof.format(size=size)) if command else (0, "")
        with TemporaryDirectory() as folder:
            report = Path(folder, "report")
            child = [sys.executable, "-m", "benchmarks.tools.child", str(report), *arguments]
            server_before = server_cpu_seconds(self.admin)
            run = watch(child, environment, self.limit)
            server = server_cpu_seconds(self.admin) - server_before
            if run.status is None:
                self.late_case = case
            elif run.status != status or proof not in run.output:
                sys.exit(f"{case} has failed with status {run.status}:\n{run.output[-3000:]}")
            cpu, sent, megabytes = json.loads(report.read_text())
        abort_transactions(self.admin)  # a run that was ended may have left one
        self.admin.drop_database(site.name)
        client = f"{'>' if run.status is None else ''}{cpu:.2f}"
        silence = f"{run.longest_silence:.1f}" if command else "-"
        return f"{client:>8}{server:7.2f}{sent:9,}{megabytes:5.0f}{silence:>7}"


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.tools", description=__doc__)
    parser.add_argument("--before", type=Path, metavar="SRC", help="another release's src folder")
    parser.add_argument("--only", default="", metavar="REGEX", help="selects cases by name")
    parser.add_argument("--factors", type=int, nargs="+", default=[1, 10, 100])
    parser.add_argument("--limit", type=float, default=10, help="seconds for each run")
    options = parser.parse_args()
    if options.before and not (options.before / "saferetry").is_dir():
        parser.error(f"{options.before} has no folder saferetry")
    return options


def main() -> None:
    options = parse_options()
    sources = {"before": options.before.resolve()} if options.before else {}
    sources["this tree"] = ROOT / "src"
    print(f"{'':9}", *(f"{name:>{len(COLUMNS)}}" for name in sources), sep=" |")
    print(f"{'size':>9}", *[COLUMNS] * len(sources), sep=" |")
    with ExitStack() as stack:
        broker = stack.enter_context(Broker(KraftCluster(1)))
        trees = []
        for source in sources.values():
            server = stack.enter_context(Mongod())
            admin = stack.enter_context(pymongo.MongoClient(server.uri, w="majority"))
            trees.append(Tree(source, broker, server, admin, options.limit))
        pool = stack.enter_context(ThreadPoolExecutor())
        for name, case in {**commands.CASES, **testing.CASES}.items():
            if not re.search(options.only, name):
                continue
            print(name)
            for size in (factor * case.usual_size for factor in sorted(options.factors)):
                runs = [tree.prepare(name, size) for tree in trees]
                print(f"{size:9,}", *pool.map(operator.call, runs), sep=" |", flush=True)


if __name__ == "__main__":
    main()
