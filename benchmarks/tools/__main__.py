"""Time the commands and `saferetry.testing` at a usual size, and at ten and a hundred times that.

Each case runs in a new process, on this tree and on `--before`. It needs Linux and Apache Kafka.
A row has the CPU seconds of the process and of MongoDB, the commands to MongoDB, the peak memory,
and for a command its longest silence on a terminal. A command's figures include Python's start.
A test's do not, except for the memory, but its server time includes its setup.

A run is ended at `--limit`, and its figures until then are marked with ">". `saferetry demo` has no
size, and is left out.
"""

import argparse
import json
import os
import pty
import re
import select
import signal
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import pymongo

from benchmarks.repeated_writes import server_cpu_seconds
from benchmarks.tools import commands, testing
from benchmarks.tools.commands import Site
from saferetry._lab.mongod import Mongod
from tests.support import random_name
from tests.support.broker import Broker
from tests.support.kraft import KraftCluster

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


def measure(site: Site, source: Path, case: str, size: int, limit: float) -> tuple[str, bool]:
    """Run a case, and return its columns and whether it has finished."""
    if command := commands.CASES.get(case):
        arguments = ["cli", *command.prepare(site, size)]
        status, proof = command.status, command.proof.format(size=size)
    else:
        arguments, status, proof = ["testing", case, str(size)], 0, ""
    environment = {
        **os.environ,
        "PYTHONPATH": str(source),
        "TERM": "xterm",
        "BENCHMARK_URI": site.uri,
        "BENCHMARK_NAME": site.name,
    }
    with TemporaryDirectory() as folder:
        report = Path(folder, "report")
        child = [sys.executable, "-m", "benchmarks.tools.child", str(report), *arguments]
        server_before = server_cpu_seconds(site.admin)
        run = watch(child, environment, limit)
        server = server_cpu_seconds(site.admin) - server_before
        has_finished = run.status is not None
        if has_finished and (run.status != status or proof not in run.output):
            sys.exit(f"{case} has failed with status {run.status}:\n{run.output[-3000:]}")
        cpu, sent, megabytes = json.loads(report.read_text())
    site.admin.drop_database(site.name)
    client = f"{'' if has_finished else '>'}{cpu:.2f}"
    silence = f"{run.longest_silence:.1f}" if command else "-"
    return f"{client:>8}{server:7.2f}{sent:9,}{megabytes:5.0f}{silence:>7}", has_finished


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.tools", description=__doc__)
    parser.add_argument("--before", type=Path, metavar="SRC", help="another release's src folder")
    parser.add_argument("--only", default="", metavar="REGEX", help="selects cases by name")
    parser.add_argument("--factors", type=int, nargs="+", default=[1, 10, 100])
    parser.add_argument("--limit", type=float, default=7, help="seconds for each run")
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
    with (
        Broker(KraftCluster(1)) as broker,
        Mongod() as server,
        pymongo.MongoClient(server.uri, w="majority") as admin,
    ):
        for name, case in {**commands.CASES, **testing.CASES}.items():
            if not re.search(options.only, name):
                continue
            print(name)
            is_in_time = dict.fromkeys(sources.values(), True)
            for size in (factor * case.usual_size for factor in sorted(options.factors)):
                cells = []
                for source in sources.values():
                    cell = "not run".rjust(len(COLUMNS))
                    if is_in_time[source]:
                        site = Site(broker, server.uri, admin, random_name("tools"))
                        cell, is_in_time[source] = measure(site, source, name, size, options.limit)
                    cells.append(cell)
                print(f"{size:9,}", *cells, sep=" |", flush=True)


if __name__ == "__main__":
    main()
