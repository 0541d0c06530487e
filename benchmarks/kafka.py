"""Measure the modes of `@app.topic` on Apache Kafka, relative to a loop on plain PyMongo.

The plain loop has as many threads as the app has workers. The result is the median over the rounds,
on loopback and with a network delay to MongoDB.
"""

from __future__ import annotations

import argparse
from contextlib import closing

from benchmarks.backlog import (
    LARGE_BACKLOG,
    SMALL_BACKLOG,
    Comparison,
    add_options,
    plain_bulk_loop,
    plain_loop,
    topic_handler,
)
from benchmarks.relay import mongodb_uris
from benchmarks.workloads import NUMBERED_SALE, SALE, UPSERT
from tests.support.broker import Broker
from tests.support.kraft import KraftCluster

BUFFERED_SALES = topic_handler(SALE, LARGE_BACKLOG // 2, buffer_writes=True, max_batch_size=100)
SINGLE_UPSERTS = topic_handler(UPSERT, SMALL_BACKLOG)
BUFFERED_UPSERTS = topic_handler(UPSERT, LARGE_BACKLOG, buffer_writes=True)
BATCH_UPSERTS = topic_handler(UPSERT, LARGE_BACKLOG, batch=True)

VARIANTS = (
    plain_loop(SALE),
    topic_handler(SALE, SMALL_BACKLOG),
    topic_handler(SALE, 3 * SMALL_BACKLOG, max_batch_size=100),
    BUFFERED_SALES,
    topic_handler(SALE, LARGE_BACKLOG, batch=True),
    plain_bulk_loop(SALE),
    plain_loop(SALE, workers=4),
    topic_handler(SALE, 3 * SMALL_BACKLOG, workers=4),
    topic_handler(SALE, 6 * SMALL_BACKLOG, workers=4, max_batch_size=100),
    topic_handler(SALE, LARGE_BACKLOG, workers=4, buffer_writes=True, max_batch_size=100),
    plain_loop(UPSERT),
    SINGLE_UPSERTS,
    BUFFERED_UPSERTS,
    BATCH_UPSERTS,
    plain_bulk_loop(UPSERT),
    plain_loop(NUMBERED_SALE),
    topic_handler(NUMBERED_SALE, SMALL_BACKLOG),
    topic_handler(NUMBERED_SALE, 2 * SMALL_BACKLOG, buffer_writes=True),
    topic_handler(NUMBERED_SALE, LARGE_BACKLOG, batch=True),
)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.kafka", description=__doc__)
    add_options(parser)
    parser.add_argument("--workload", default="", help="only those whose name begins with this")
    options = parser.parse_args()
    variants = [each for each in VARIANTS if each.workload.name.startswith(options.workload)]
    if not variants:
        parser.error(f"no workload's name begins with {options.workload!r}")
    with (
        Broker(KraftCluster(1)) as broker,
        mongodb_uris(options.nodes) as uris,
        closing(Comparison(variants, broker, uris, options.scale)) as comparison,
    ):
        comparison.warm_up()
        for _ in range(options.rounds):
            comparison.run_round()
    comparison.print_rates()


if __name__ == "__main__":
    main()
