"""`python -m tests.suites.campaign.worker_soak --minutes 30` exits with status 1 on a leak.

The extrapolation multiplies the noise too, so a run of a few minutes can fail without a leak.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Sequence

from tests.suites.campaign.worker_soak.growth import (
    Rate,
    Sample,
    excesses,
    growth_of,
    rates_of_requests,
)
from tests.suites.campaign.worker_soak.run import Soak, running_soak

_LIMIT = 5.0  # MB a day
# The shares of the duration.
_WARM_UP = 0.15
_STEADY = 0.5
# Each has its step, its share, and how often a day it is assumed to hit a real worker.
_DISTURBANCES = {
    "rebalances": (Soak.rebalance, 0.1, 24),
    "MongoDB restarts": (Soak.restart_mongodb, 0.1, 1),
    "Kafka restarts": (Soak.restart_kafka, 0.15, 1),
}


def _run_stage(soak: Soak, name: str, step: Callable[[Soak], None], seconds: float) -> list[Sample]:
    print(f"{name}, for {seconds:.0f} s", flush=True)
    samples = soak.repeat(lambda: step(soak), seconds)
    shown = {*range(0, len(samples), len(samples) // 10 + 1), len(samples) - 1}
    for index in sorted(shown):
        metrics = ", ".join(f"{metric} {value:,}" for metric, value in samples[index].usage.items())
        print(f"  after {index:3}: {metrics}", flush=True)
    return samples


def _print_table(title: str, rates: Sequence[Rate], unit: int) -> None:
    print(f"\n{title:30}    count  real a day   heap KB  resident KB   objects  MB a day")
    for rate in rates:
        heap, resident, objects = (unit * rate.each(of) for of in ("heap", "resident", "objects"))
        print(
            f"{rate.name:30} {rate.count:8,} {rate.per_day:11,.0f} {heap / 1e3:9.1f} "
            f"{resident / 1e3:12.1f} {objects:9.1f} {rate.megabytes_a_day:9.2f}"
        )


def soak_for(seconds: float) -> list[str]:
    """Run all stages, print their growth, and return what has grown too much."""
    disturbances = []
    with running_soak() as soak:
        _run_stage(soak, "warm-up", Soak.send_traffic, _WARM_UP * seconds)
        steady = _run_stage(soak, "steady traffic", Soak.send_traffic, _STEADY * seconds)
        for name, (step, share, per_day) in _DISTURBANCES.items():
            step(soak)  # the first one loads code and fills caches
            samples = _run_stage(soak, name, step, share * seconds)
            disturbances.append(Rate(name, len(samples) - 1, per_day, growth_of(samples)))

    requests = rates_of_requests(steady)
    print("\nEach row is an upper bound: it has all the growth of its stage.")
    _print_table("Growth for each 1,000", requests, 1_000)
    _print_table("Growth for each", disturbances, 1)
    stages = [max(requests, key=lambda rate: rate.megabytes_a_day), *disturbances]
    total = sum(max(0.0, rate.megabytes_a_day) for rate in stages)
    print(f"\nAt real timers, at most {total:.2f} MB a day; the limit is {_LIMIT:g}.")
    leaks = [f"steady traffic: {metric}" for metric in excesses(growth_of(steady))]
    leaks += [f"{rate.name}: {metric}" for rate in disturbances for metric in excesses(rate.growth)]
    return leaks if total < _LIMIT else ["heap", *leaks]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=30, help="the duration of the stages")
    leaks = soak_for(60 * parser.parse_args().minutes)
    print(f"Leaks: {', '.join(leaks) or 'none'}")
    sys.exit(1 if leaks else 0)


if __name__ == "__main__":
    main()
