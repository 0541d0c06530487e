"""Estimates the growth of a worker from noisy samples, and judges it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import combinations
from statistics import median

from tests.suites.campaign.worker_soak.timers import KINDS

_DAY = 86_400  # seconds
_BLOCKS = 12  # into which the samples of a long stage are divided
# How far these may grow within a stage. A pool may open a connection, or a thread its stack.
_ALLOWED_GROWTH = {"resident": 8_000_000, "objects": 1_500, "threads": 3, "descriptors": 6}


@dataclass(frozen=True)
class Sample:
    """What the worker uses, by metric, and how many requests of each kind it has made so far."""

    usage: dict[str, int]
    requests: dict[str, int]


@dataclass(frozen=True)
class Rate:
    """A kind of event, with the growth of its whole stage as if nothing else had caused any.

    Attributes:
        name: The kind.
        count: How many there were in the stage.
        per_day: How many there are in a real worker.
        growth: The stage's growth by metric.
    """

    name: str
    count: int
    per_day: float
    growth: dict[str, float]

    def each(self, metric: str) -> float:
        """Return the growth for each event."""
        return self.growth[metric] / self.count

    @property
    def megabytes_a_day(self) -> float:
        """The heap's growth in a real worker."""
        return self.each("heap") * self.per_day / 1e6


def growth_of(samples: Sequence[Sample]) -> dict[str, float]:
    """Return each metric's growth from the first sample to the last, along their trend."""
    return {
        metric: (len(samples) - 1) * _slope([sample.usage[metric] for sample in samples])
        for metric in samples[0].usage
    }


def _slope(values: Sequence[int]) -> float:
    """Return the median slope between all pairs (Theil-Sen) of the lowest value in each block.

    Work that is under way only ever adds to a value, whereas a leak raises the lowest ones too.
    """
    points = list(enumerate(values))
    size = max(1, len(points) // _BLOCKS)
    blocks = [points[start : start + size] for start in range(0, len(points) - size + 1, size)]
    lowest = [min(block, key=lambda point: point[1]) for block in blocks]
    return median((b - a) / (j - i) for (i, a), (j, b) in combinations(lowest, 2))


def rates_of_requests(samples: Sequence[Sample]) -> list[Rate]:
    """Return a rate for each kind of request in a stage of steady traffic."""
    growth = growth_of(samples)
    counts = {name: samples[-1].requests[name] - samples[0].requests[name] for name in KINDS}
    assert all(counts.values()), f"a kind of request was never made: {counts}"
    return [Rate(name, counts[name], _DAY * KINDS[name].per_second, growth) for name in KINDS]


def excesses(growth: dict[str, float]) -> list[str]:
    """Return the metrics that have grown more than a stage allows."""
    return [metric for metric, allowed in _ALLOWED_GROWTH.items() if growth[metric] > allowed]
