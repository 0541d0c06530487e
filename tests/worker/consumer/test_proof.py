"""Short runs of the chaos test in `tests.worker.consumer.proof`."""

from __future__ import annotations

import pytest

from tests.worker.consumer.proof import ChaosRun

pytestmark = [pytest.mark.slice, pytest.mark.usefixtures("cheap_broker")]


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "mode", ["alone", pytest.param("together", marks=pytest.mark.kafka), "batch"]
)
@pytest.mark.server
def test_writes_are_applied_once_and_in_order_under_faults(
    mode: str,
) -> None:
    outcome = ChaosRun(mode, consumers=2, partitions=3).run(1_000, 30)
    assert outcome.passed, str(outcome)


@pytest.mark.server
def test_plain_pymongo_duplicates_writes_under_faults() -> None:
    outcome = ChaosRun("plain", consumers=2, partitions=3).run(300, 5)
    assert outcome.damage.doubled, str(outcome)
