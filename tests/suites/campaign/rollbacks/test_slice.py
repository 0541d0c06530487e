"""A short version of the long suite `rollbacks`."""

import pytest

from tests.suites.campaign.rollbacks.campaign import RollbackCampaign


@pytest.mark.slice
@pytest.mark.timeout(900)
@pytest.mark.server
@pytest.mark.usefixtures("cheap_broker")
@pytest.mark.parametrize("topology", ["replica-set", "sharded"])
def test_what_random_cases_report_survives_lag_and_rollbacks(topology):
    with RollbackCampaign(1, topology) as campaign:
        reports = list(campaign.run(rollbacks=2))
    assert [wrong for report in reports for wrong in report.wrong] == []
    assert campaign.fault_counts["rollbacks"] == 2
    assert campaign.fault_counts["catch-ups"]
    assert {"saferetry acknowledged", "once paid", "topic paid"} <= reports[0].outcomes.keys()
