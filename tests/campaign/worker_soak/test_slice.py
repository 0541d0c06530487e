"""A minute of `make soak-worker`, which finds a large leak, and tests of its arithmetic."""

from __future__ import annotations

import pytest

from tests.campaign.worker_soak.growth import Sample, excesses, growth_of, rates_of_requests
from tests.campaign.worker_soak.run import running_soak
from tests.campaign.worker_soak.timers import KINDS


@pytest.mark.timeout(600)
@pytest.mark.apache_kafka
@pytest.mark.linux
def test_worker_does_not_grow_with_its_requests_or_through_disturbances() -> None:
    with running_soak() as soak:
        soak.repeat(soak.send_traffic, 0, at_least=2)
        samples = soak.repeat(soak.send_traffic, 0, at_least=4)
        descriptions, *_ = rates_of_requests(samples)
        assert descriptions.each("heap") < 2_500  # 64 bytes for each topic, well above the noise
        assert excesses(descriptions.growth) == []

        soak.rebalance()
        soak.restart_mongodb()
        soak.restart_kafka()
        assert excesses(growth_of([samples[-1], soak.sample()])) == []


def test_steady_leak_is_extrapolated_despite_an_outlier() -> None:
    heaps = [0, 1_000, 900_000, 3_000, 4_000, 5_000]
    samples = [
        Sample({"heap": heap}, dict.fromkeys(KINDS, 10 * index)) for index, heap in enumerate(heaps)
    ]
    descriptions, *_ = rates_of_requests(samples)
    assert descriptions.each("heap") == 100
    assert descriptions.megabytes_a_day == pytest.approx(100 * 4 * 86_400 / 1e6)
