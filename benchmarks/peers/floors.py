"""Compare both batches with their floors, with one worker and with two, and without the sink.

With `--before`, another release runs the same handlers in the same rounds.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import replace
from functools import partial
from multiprocessing.synchronize import Event
from pathlib import Path
from unittest import mock

import saferetry
from benchmarks.backlog import LARGE_BACKLOG, Comparison, Variant, add_options, topic_handler
from benchmarks.consumers import Job, consume_with_keys
from benchmarks.kafka import BATCH_UPSERTS
from benchmarks.peers.by_hand import consume_by_hand
from benchmarks.relay import DELAY, LOOPBACK, NETWORKS, mongodb_uris
from benchmarks.workloads import UPSERT
from tests.support.broker import Broker
from tests.support.kraft import KraftCluster

BATCH_WITH_TWO = topic_handler(UPSERT, LARGE_BACKLOG, workers=2, batch=True)
# The only variant that would also apply a producer's duplicates once.
KEYED_UPSERTS = Variant(
    "@app.topic, batch=True, key=", UPSERT, consume_with_keys, LARGE_BACKLOG, is_exactly_once=True
)
KEYED_WITH_TWO = replace(KEYED_UPSERTS, name=f"{KEYED_UPSERTS.name}, 2 workers", workers=2)


def by_hand(workers: int, *, has_keys: bool) -> Variant:
    """Return the floor of a batch."""
    name = f"by hand, {'with' if has_keys else 'without'} keys"
    consume = partial(consume_by_hand, has_keys=has_keys)
    name = name if workers == 1 else f"{name}, {workers} threads"
    return Variant(name, UPSERT, consume, LARGE_BACKLOG, workers)


FLOORS = {
    BATCH_UPSERTS: by_hand(1, has_keys=False),
    BATCH_WITH_TWO: by_hand(2, has_keys=False),
    KEYED_UPSERTS: by_hand(1, has_keys=True),
    KEYED_WITH_TWO: by_hand(2, has_keys=True),
}


def add_time_limit(parser: argparse.ArgumentParser) -> None:
    """Add the option from which the deadline of `run_rounds` follows."""
    parser.add_argument(
        "--time-limit", type=float, default=280, help="seconds; leaves out rounds that do not fit"
    )


def run_rounds(comparison: Comparison, rounds: int, deadline: float) -> None:
    """Run at least one round, and no further one that is likely to end after the deadline."""
    for done in range(1, rounds + 1):
        started = time.monotonic()
        comparison.run_round()
        now = time.monotonic()
        if done < rounds and now + (now - started) > deadline:
            print(f"The time limit allows only {done} of {rounds} rounds", file=sys.stderr)
            return


class _ComparisonOfReleases(Comparison):
    """Gives each variant in `sources` the saferetry in that folder."""

    sources: Mapping[Variant, Path] = {}

    def _measure(self, variant: Variant, network: str, messages: int) -> tuple[float, float]:
        first = [str(self.sources[variant])] if variant in self.sources else []
        # A variant's process is spawned for its first run, and inherits this list.
        with mock.patch.object(sys, "path", [*first, *sys.path]):
            return super()._measure(variant, network, messages)


def _on_release(variant: Variant, source: Path) -> Variant:
    consume = partial(_consume_on_release, variant.consume, source)
    return replace(variant, name=f"{variant.name}, before", consume=consume)


def _consume_on_release(
    consume: Callable[[Job, Event], None], source: Path, job: Job, stop: Event
) -> None:
    if not Path(saferetry.__file__).is_relative_to(source):
        raise RuntimeError(f"saferetry was imported from {saferetry.__file__}, not from {source}")
    consume(job, stop)


def _print_results(comparison: Comparison, floors: Mapping[Variant, Variant]) -> None:
    heading = f"{LOOPBACK} / {DELAY}"
    print(f"\n{heading:52}{'messages/s':>18}{'mongod CPU, µs':>18}{'over the floor':>18}")
    for variant in comparison.rates:
        rates = " / ".join(f"{comparison.rate(variant, each):,.0f}" for each in NETWORKS)
        costs = " / ".join(f"{comparison.server_microseconds(variant, x):.0f}" for x in NETWORKS)
        ratios = comparison.format_ratios(variant, floors[variant]) if variant in floors else ""
        print(f"{variant.name:52}{rates:>18}{costs:>18}{ratios:>18}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.peers.floors", description=__doc__)
    add_options(parser)
    add_time_limit(parser)
    parser.add_argument("--before", type=Path, metavar="SRC", help="another release's src folder")
    options = parser.parse_args()
    if options.before and not (options.before / "saferetry").is_dir():
        parser.error(f"{options.before} has no folder saferetry")
    deadline = time.monotonic() + options.time_limit

    variants: list[Variant] = []
    floors = dict(FLOORS)
    sources: dict[Variant, Path] = {}
    for batch, floor in FLOORS.items():
        variants += [batch, floor]
        if options.before:
            earlier = _on_release(batch, options.before.resolve())
            variants.append(earlier)
            floors[earlier], sources[earlier] = floor, options.before.resolve()
    with (
        Broker(KraftCluster(1)) as broker,
        mongodb_uris(options.nodes) as uris,
        closing(_ComparisonOfReleases(variants, broker, uris, options.scale)) as comparison,
    ):
        comparison.sources = sources
        comparison.warm_up()
        run_rounds(comparison, options.rounds, deadline)
    _print_results(comparison, floors)


if __name__ == "__main__":
    main()
