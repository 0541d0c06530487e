"""Measure consumer groups whose members make one bulk write of `$inc` for each poll.

Each member is a process with its own partitions of a backlog on Apache Kafka, 1 ms each way from
MongoDB. The variants of a part alternate, each figure is the median of the rounds, and the stored
sums are checked after each run. The parts are:

    sizes      one, four and twelve members, on their own documents and on shared ones
    fairness   twelve members on shared documents for two minutes, beside an earlier release
    migration  one protected member beside plain ones that write the same documents
    mongos     ordered and unordered writes on a hashed key over two shards
    workers    `@app.topic` with one and four workers that all add to one total
"""

from __future__ import annotations

import argparse
import statistics
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import astuple, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from pymongo import MongoClient

from benchmarks.backlog import SMALL_BACKLOG, Comparison, topic_handler
from benchmarks.group.fleet import BY_PARTITION, KEYED, SHARED, Deployment, Fleet, Group, Result
from benchmarks.relay import DELAY, LOOPBACK, delayed, mongodb_uris
from benchmarks.workloads import TOTAL
from tests.compatibility.upgrade import releases
from tests.support.broker import Broker
from tests.support.kraft import KraftCluster
from tests.support.sharded import ShardedCluster

PARTS = ("sizes", "fairness", "migration", "mongos", "workers")
FAIRNESS_SECONDS = 120.0
BACKLOG = 150_000  # for each partition

_COLUMNS = " messages/s  ratio  plain beside  longest call  transactions  waiting  raised"

# Each row's group, and the group whose rate it is divided by.
Rows = dict[str, tuple[Group, Group]]

group_of = partial(Group, source=releases.CURRENT)


def beside_plain_loop(
    documents: str, members: int, *, is_ordered: bool = True
) -> tuple[Group, Group]:
    """Return a protected group, and as many plain members on the same topic."""
    group = group_of(documents, protected=members, is_ordered=is_ordered)
    # Plain members have no reason to split their documents.
    topic = SHARED if documents == BY_PARTITION else documents
    return group, replace(group, documents=topic, protected=0, plain=members)


def sizes() -> Rows:
    groups = [(1, SHARED), (4, SHARED), (4, KEYED), (4, BY_PARTITION), (12, SHARED), (12, KEYED)]
    return {
        f"{size}, {documents}": beside_plain_loop(documents, size) for size, documents in groups
    }


def fairness(release: str, source: Path) -> Rows:
    current = group_of(SHARED, protected=12)
    earlier = replace(current, source=source)
    return {f"release {release}": (earlier, earlier), "now": (current, earlier)}


def migration() -> Rows:
    alone = group_of(SHARED, protected=1)
    return {
        f"beside {plain} plain, polls of {size}": (
            replace(alone, plain=plain, poll_size=size),
            alone,
        )
        for plain in (1, 3)
        for size in (500, 100, 25)
    }


def through_mongos() -> Rows:
    return {
        f"{size}, {documents}, {'ordered' if is_ordered else 'unordered'}": beside_plain_loop(
            documents, size, is_ordered=is_ordered
        )
        for size, documents in ((1, SHARED), (4, KEYED), (4, SHARED))
        for is_ordered in (True, False)
    }


@contextmanager
def sharded_cluster() -> Iterator[Deployment]:
    with ShardedCluster() as cluster, delayed(cluster.routers[0].port) as port:

        def shard_stock(name: str) -> None:
            cluster.admin.admin.command("enableSharding", name)
            cluster.admin.admin.command("shardCollection", f"{name}.stock", key={"_id": "hashed"})
            cluster.disable_balancing(f"{name}.stock")

        uri = f"mongodb://127.0.0.1:{port}/?directConnection=true&w=majority"
        yield Deployment(uri, cluster.admin, cluster.root_login, shard_stock)


def report(title: str, rows: Rows, measure: Callable[[Group], Result], rounds: int) -> None:
    """Measure the groups in alternating order, and print the medians."""
    groups = list(dict.fromkeys(group for pair in rows.values() for group in pair))
    results: dict[Group, list[Result]] = {group: [] for group in groups}
    for number in range(rounds):
        for group in groups[:: -1 if number % 2 else 1]:
            results[group].append(measure(group))
            print(group, results[group][-1], file=sys.stderr)
    print(f"\n{title}\n{'':34}{_COLUMNS}")
    for label, (group, reference) in rows.items():
        figures = zip(*map(astuple, results[group]), strict=True)
        median = Result(*map(statistics.median, figures))
        pairs = zip(results[group], results[reference], strict=True)
        ratio = statistics.median(each.rate / other.rate for each, other in pairs)
        print(
            f"{label:34}{median.rate:11,.0f}{ratio:7.2f}{median.plain_rate:14,.0f}"
            f"{median.longest_call:12.1f} s{median.transactions:14.1f}{median.waiting:9.1f}"
            f"{sum(each.raised for each in results[group]):8}",
            flush=True,
        )


def report_workers(broker: Broker, uris: dict[str, str], rounds: int) -> None:
    one, four = (
        topic_handler(TOTAL, SMALL_BACKLOG, workers, max_batch_size=100) for workers in (1, 4)
    )
    with closing(Comparison((one, four), broker, uris, scale=1.0)) as comparison:
        comparison.warm_up()
        for _ in range(rounds):
            comparison.run_round()
        print(
            f"\nFour workers over one, {LOOPBACK} / {DELAY}: {comparison.format_ratios(four, one)}"
        )


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.group",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--rounds", type=int, default=3, help="measurements per variant")
    parser.add_argument("--seconds", type=float, help="of each run; 10, or 120 for fairness")
    parser.add_argument("--against", choices=releases.COMMITS, default=releases.LAST)
    options = parser.parse_args()
    with (
        Broker(KraftCluster(1)) as broker,
        mongodb_uris() as uris,
        MongoClient(uris[LOOPBACK]) as admin,
        TemporaryDirectory() as folder,
        Fleet(broker, BACKLOG) as fleet,
    ):
        replica_set = Deployment(uris[DELAY], admin, {})

        def run(title: str, rows: Rows, deployment: Deployment, seconds: float = 10.0) -> None:
            measure = partial(
                fleet.measure, deployment=deployment, seconds=options.seconds or seconds
            )
            report(title, rows, measure, options.rounds)

        if "sizes" in options.parts:
            run("Members with @app.once(), over as many plain ones", sizes(), replica_set)
        if "fairness" in options.parts:
            rows = fairness(options.against, releases.extract(options.against, Path(folder)))
            run("Twelve members on shared documents", rows, replica_set, FAIRNESS_SECONDS)
        if "migration" in options.parts:
            run("One member with @app.once(), over itself alone", migration(), replica_set)
        if "mongos" in options.parts:
            with sharded_cluster() as cluster:
                run("Through mongos, over as many plain members", through_mongos(), cluster)
        if "workers" in options.parts:
            report_workers(broker, uris, options.rounds)


if __name__ == "__main__":
    main()
