"""Measure each path that a user waits for, beside the same path without saferetry.

A call is compared with `with_transaction` and an inbox by hand, and a consumer with a plain loop.
The outbox's floor is one majority write, followed by a change event or by a Kafka transaction.
The samples of both alternate, and each is checked: the conflict or the lost reply has happened, and
the write or the message has arrived. The result is the median and the longest time. The output ends
with all medians as a Markdown table, with each floor in parentheses.

Only the rows with a lost reply go through a proxy. With an earlier release on `PYTHONPATH`, a
single member has the settings of that release's own server.
"""

import argparse
import logging
import re
import statistics
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext
from itertools import product

import pymongo

import saferetry
from benchmarks.latency import calls, messages, outbox
from benchmarks.latency.lab import Lab, Path
from saferetry._worker.runtime.blocking import start_event_loop
from tests.support import Mongod
from tests.support.broker import Broker
from tests.support.kraft import KraftCluster
from tests.support.replica_set import ReplicaSet

PATHS = (*calls.PATHS, *outbox.PATHS, *messages.PATHS)
CLIENTS = ("sync", "async")
NODES = (1, 3)

_PRECISE_BELOW = 10  # milliseconds; shorter times get a decimal in the table


@contextmanager
def labs_on(nodes: int, broker: Broker | None) -> Iterator[dict[str, Lab]]:
    """Run a replica set, and yield its lab for each kind of client."""
    with (
        Mongod() if nodes == 1 else ReplicaSet(nodes, proxied=False) as server,
        pymongo.MongoClient(server.uri, w="majority") as observer,
    ):
        primary = server if nodes == 1 else server.primary()
        loops = {"sync": None, "async": start_event_loop()}
        yield {
            client: Lab(server.uri, primary.port, observer, broker, loop)
            for client, loop in loops.items()
        }


def measure(path: Path, lab: Lab, samples: int) -> dict[str, tuple[list[float], list[float]]]:
    """Return each row's milliseconds with saferetry and without it."""
    times = {row: ([], []) for row in path.rows}
    with closing(path.ours(lab)) as ours, closing(path.plain(lab)) as plain:
        for is_counted in [False] * path.warms_up + [True] * samples:
            for (side, source), row in product(enumerate((ours, plain)), path.rows):
                seconds = next(source)
                if is_counted:
                    times[row][side].append(1000 * seconds)
    return times


def report(title: str, paths: list[Path], lab: Lab, samples: int | None) -> dict[str, str]:
    """Print each row as soon as it is measured, and return the rows' cells for the table."""
    cells = {}
    print(f"\n{title:50}{'median':>9}{'longest':>9}{'plain':>9}{'longest':>9}{'ratio':>8}")
    for path in paths:
        for row, (ours, plain) in measure(path, lab, samples or path.samples).items():
            median, plain_median = statistics.median(ours), statistics.median(plain)
            figures = (median, max(ours), plain_median, max(plain))
            columns = "".join(f"{each:9.1f}" for each in figures)
            print(f"{row:50}{columns}{median / plain_median:8.1f}", flush=True)
            cells[row] = f"{_rounded(median)} ({_rounded(plain_median)})"
    return cells


def _rounded(milliseconds: float) -> str:
    return f"{milliseconds:.1f}" if milliseconds < _PRECISE_BELOW else f"{milliseconds:.0f}"


def print_table(columns: dict[str, dict[str, str]]) -> None:
    """Print the cells, which are given by column and row, as a Markdown table."""
    print(f"\n| Milliseconds (floor) | {' | '.join(columns)} |")
    print("|---|" + "---:|" * len(columns))
    for row in next(iter(columns.values())):
        cells = " | ".join(column[row] for column in columns.values())
        print(f"| {row[0].upper()}{row[1:]} | {cells} |")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.latency", description=__doc__)
    parser.add_argument(
        "--only", type=re.compile, default="", help="a regular expression for the rows' names"
    )
    parser.add_argument("--nodes", type=int, nargs="+", choices=NODES, default=NODES)
    parser.add_argument("--clients", nargs="+", choices=CLIENTS, default=CLIENTS)
    parser.add_argument("--samples", type=int, help="of each row; by default 3 to 20")
    options = parser.parse_args()
    paths = [path for path in PATHS if any(map(options.only.search, path.rows))]
    if not paths:
        rows = "; ".join(row for path in PATHS for row in path.rows)
        parser.error(f"--only matches none of these rows: {rows}")
    logging.disable(logging.ERROR)  # each dead letter is logged
    print(f"Milliseconds with the saferetry in {saferetry.__path__[0]}")
    columns = {}
    needs_kafka = any(path.needs_kafka for path in paths)
    with Broker(KraftCluster(1)) if needs_kafka else nullcontext() as broker:
        for nodes in options.nodes:
            with labs_on(nodes, broker) as labs:
                for client in options.clients:
                    title = f"{'One member' if nodes == 1 else 'Three members'}, {client}"
                    columns[title] = report(title, paths, labs[client], options.samples)
    print_table(columns)


if __name__ == "__main__":
    main()
