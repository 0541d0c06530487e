"""A minute of the long suite `soak`, which finds a large leak, and tests of its arithmetic."""

from __future__ import annotations

import pytest

from tests.suites.campaign.worker_soak.growth import Sample, excesses, growth_of, rates_of_requests
from tests.suites.campaign.worker_soak.run import running_soak
from tests.suites.campaign.worker_soak.timers import KINDS

_MAX_BYTES = 2_000  # for each description, which is 50 for each topic


@pytest.mark.timeout(600)
@pytest.mark.apache_kafka
@pytest.mark.linux
def test_worker_does_not_grow_with_its_requests_or_through_disturbances() -> None:
    with running_soak() as soak:
        *_, first = soak.repeat(soak.send_traffic, 0, at_least=2)
        soak.repeat(soak.send_traffic, 0, at_least=2)
        # On a busy machine, queued statistics inflate a sample. That passes, unlike a leak.
        for _ in range(8):
            soak.send_traffic()
            last = soak.sample()
            descriptions, *_ = rates_of_requests([first, last])
            if descriptions.each("heap") < _MAX_BYTES:
                break
        assert descriptions.each("heap") < _MAX_BYTES
        assert excesses(descriptions.growth) == []

        soak.rebalance()
        soak.restart_mongodb()  # Kafka's restart would take much of the minute
        assert excesses(growth_of([last, soak.sample()])) == []


@pytest.mark.parametrize("length", [5, 100])
def test_steady_leak_is_extrapolated_despite_outliers(length) -> None:
    heaps = [1_000 * index + (900_000 if index % 3 == 2 else 0) for index in range(length)]
    samples = [
        Sample({"heap": heap}, dict.fromkeys(KINDS, 10 * index)) for index, heap in enumerate(heaps)
    ]
    descriptions, *_ = rates_of_requests(samples)
    assert descriptions.each("heap") == 100
    assert descriptions.megabytes_a_day == pytest.approx(100 * 4 * 86_400 / 1e6)
