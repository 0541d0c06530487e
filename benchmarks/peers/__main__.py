"""Measure saferetry beside a plain loop, FastStream and MongoDB's Kafka Connect sink.

All run warm, on loopback and with a network delay to MongoDB. Each has one thread or task, and the
keyed batch and the sink also run with two. The result is the median over the rounds. It is also
written as JSON, for `benchmarks.peers.chart`.

The server's CPU time for a message limits any client: on this machine's cores, none that sends the
same commands can exceed the *ceiling*, even if it and the broker took no time at all. With
`--floors`, those commands are also sent by hand, which shows what a faster wrapper could gain.

Each ratio to the sink has as many workers as tasks. It depends on the machine, because the server's
CPU time for the sink's retryable upserts does.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import time
from contextlib import closing
from dataclasses import replace
from functools import partial
from importlib.metadata import version
from itertools import chain
from pathlib import Path

import pymongo

import saferetry
from benchmarks.backlog import (
    LARGE_BACKLOG,
    SMALL_BACKLOG,
    Comparison,
    Variant,
    add_options,
    plain_bulk_loop,
    plain_loop,
)
from benchmarks.kafka import BATCH_UPSERTS, BUFFERED_SALES, BUFFERED_UPSERTS, SINGLE_UPSERTS
from benchmarks.peers.connect import GROUP, connect_worker, consume_with_connect, sink_version
from benchmarks.peers.fast_stream import consume_with_faststream
from benchmarks.peers.floors import (
    FLOORS,
    KEYED_UPSERTS,
    KEYED_WITH_TWO,
    add_time_limit,
    run_rounds,
)
from benchmarks.relay import DELAY, LOOPBACK, NETWORKS, mongodb_uris
from benchmarks.workloads import SALE, UPSERT
from tests.support.broker import Broker
from tests.support.kraft import KraftCluster

JVM_WARM_UP = 80_000  # messages, so that the JVM has compiled the sink's code


def sinks_at(port: int) -> tuple[Variant, Variant]:
    """Return the sink with one task and with two, which share a JVM and so its warm-up."""
    consume = partial(consume_with_connect, port=port)
    sink = Variant("Kafka Connect sink", UPSERT, consume, LARGE_BACKLOG, group=GROUP)
    return replace(sink, warm_up=JVM_WARM_UP), replace(
        sink, name=f"{sink.name}, 2 tasks", workers=2
    )


def variants_with(keyed_and_sinks: list[Variant]) -> list[Variant]:
    """Return all variants, with those that are compared next to each other."""
    return [
        plain_loop(SALE),
        BUFFERED_SALES,
        plain_loop(UPSERT),
        Variant("FastStream", UPSERT, consume_with_faststream, SMALL_BACKLOG),
        SINGLE_UPSERTS,
        BUFFERED_UPSERTS,
        *keyed_and_sinks,
        BATCH_UPSERTS,
        plain_bulk_loop(UPSERT),
        plain_loop(UPSERT, workers=2),
    ]


def describe_setup(uri: str, connect_port: int, options: argparse.Namespace) -> dict[str, object]:
    """Return what a reader needs to judge the figures."""
    with pymongo.MongoClient(uri) as client:
        server_version = client.server_info()["version"]
    return {
        "cores": os.cpu_count(),
        "nodes": options.nodes,
        "scale": options.scale,
        "versions": {
            "saferetry": saferetry.__version__,
            "python": platform.python_version(),
            "mongodb": server_version,
            "mongo-kafka-connect": sink_version(connect_port),
            **{name: version(name) for name in ("pymongo", "confluent-kafka", "faststream")},
        },
    }


def describe_results(comparison: Comparison) -> list[dict[str, object]]:
    """Return each variant's figures by network."""
    return [
        {
            "workload": variant.workload.name,
            "variant": variant.name,
            "exactly_once": variant.is_exactly_once,
            "messages_per_second": {each: comparison.rate(variant, each) for each in NETWORKS},
            "server_microseconds": {
                each: comparison.server_microseconds(variant, each) for each in NETWORKS
            },
            "rounds": rounds,
        }
        for variant, rounds in comparison.rates.items()
    ]


def print_server_costs(comparison: Comparison, variants: list[Variant]) -> None:
    heading = f"{LOOPBACK} / {DELAY}"
    print(f"\n{heading:44}{'messages/s':>18}{'mongod CPU, µs':>18}{'ceiling':>18}")
    for variant in variants:
        rates = [comparison.rate(variant, each) for each in NETWORKS]
        costs = [comparison.server_microseconds(variant, each) for each in NETWORKS]
        ceilings = [os.process_cpu_count() * 1e6 / cost for cost in costs]
        pairs = (" / ".join(f"{x:,.0f}" for x in pair) for pair in (rates, costs, ceilings))
        print(f"{variant.name:44}" + "".join(f"{pair:>18}" for pair in pairs))


def print_summary(comparison: Comparison, sink: Variant, sink_with_two: Variant) -> None:
    """Print each batch's ratios to the sink and to its floor, at equal concurrency."""
    sinks = {each.workers: each for each in (sink, sink_with_two)}
    pairs = [
        (BUFFERED_SALES, plain_loop(SALE)),
        *((each, sinks[each.workers]) for each in (BUFFERED_UPSERTS, *FLOORS, *FLOORS.values())),
        *FLOORS.items(),
    ]
    print()
    for variant, reference in pairs:
        if variant in comparison.rates and reference in comparison.rates:
            label = f"{variant.workload.name}: {variant.name} over {reference.name}"
            print(f"{label:90}{comparison.format_ratios(variant, reference):>18}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.peers", description=__doc__)
    add_options(parser)
    parser.add_argument("--output", type=Path, default=Path(".out/peers.json"))
    add_time_limit(parser)
    parser.add_argument(
        "--floors", action="store_true", help="only the batches, their floors by hand, and the sink"
    )
    options = parser.parse_args()
    deadline = time.monotonic() + options.time_limit
    options.output.parent.mkdir(parents=True, exist_ok=True)
    with (
        Broker(KraftCluster(1)) as broker,
        mongodb_uris(options.nodes) as uris,
        connect_worker(broker.address) as port,
    ):
        setup = describe_setup(uris[LOOPBACK], port, options)
        sink, sink_with_two = sinks_at(port)
        if options.floors:
            variants = costed = [sink, *chain.from_iterable(FLOORS.items()), sink_with_two]
        else:
            costed = [KEYED_UPSERTS, sink, KEYED_WITH_TWO, sink_with_two]
            variants = variants_with(costed)
        with closing(Comparison(variants, broker, uris, options.scale)) as comparison:
            comparison.warm_up()
            run_rounds(comparison, options.rounds, deadline)
    report = {**setup, "results": describe_results(comparison)}
    options.output.write_text(json.dumps(report, indent=2) + "\n")
    if not options.floors:
        comparison.print_rates()
    print_server_costs(comparison, costed)
    print_summary(comparison, sink, sink_with_two)


if __name__ == "__main__":
    main()
