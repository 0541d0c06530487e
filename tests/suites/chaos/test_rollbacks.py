"""A slice of the long suite `chaos-lag`."""

import pytest

from tests.suites.chaos.rollbacks import run_rollbacks


@pytest.mark.slice
@pytest.mark.apache_kafka
@pytest.mark.timeout(900)
def test_guarded_handlers_lose_nothing_to_lag_and_rollbacks():
    report, rollbacks = run_rollbacks("together", "replica-set", messages=500, rounds=1)
    assert report.passed, str(report)
    assert rollbacks >= 2
