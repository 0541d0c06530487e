"""Short versions of the long suites `campaign` and `soak-client`."""

from __future__ import annotations

import pytest

from tests.suites.campaign.campaign import Campaign
from tests.suites.campaign.open_transactions import Limit
from tests.suites.campaign.soak import soak

pytestmark = pytest.mark.slice


@pytest.mark.timeout(600)
@pytest.mark.server
def test_random_handlers_under_random_faults_match_the_reference_run() -> None:
    with Campaign(1, control_share=0.5) as campaign:
        (report,) = campaign.run(0, 400)
    assert report.failed_cases == {}
    assert report.abandoned_transactions == []
    assert report.cold_starts == 10
    assert report.failed_cold_starts == []
    assert campaign.fault_counts.total() > 200
    assert campaign.fault_counts["restarts of all servers"]
    assert report.calls_beside_queue > 10
    assert report.answers["False for an absent write"] > 0
    assert report.answers["True for a stored write"] + report.answers["True for an absent write"]
    assert report.control
    assert len(report.control.failed_cases) > 20  # PyMongo with a retry loop


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("topology", "disruptions"),
    [
        # A batch this short ends before the disruptions that follow the restarts.
        pytest.param({"nodes": 3}, {"restarts of all servers"}, id="three members restart"),
        pytest.param({"nodes": 3, "restarts": False}, {"rollbacks"}, id="three members"),
        pytest.param(
            {"sharded": True, "restarts": False},
            {"mongos killed", "shard primaries killed", "chunks moved"},
            id="sharded",
        ),
    ],
)
@pytest.mark.server
def test_every_success_survives_the_disruptions_of_a_topology(topology, disruptions) -> None:
    with Campaign(1, control_share=0, **topology) as campaign:
        for first in range(1, 400, 40):
            (report,) = campaign.run(first, 40)
            assert report.failed_cases == {}
            assert report.abandoned_transactions == []
            if disruptions <= campaign.fault_counts.keys():
                break
    assert disruptions <= campaign.fault_counts.keys()
    assert campaign.transactions.expired[Limit.LATE_STATEMENT] < 3  # the manual calls it rare


@pytest.mark.timeout(600)
@pytest.mark.server
@pytest.mark.linux
def test_resource_usage_does_not_grow_with_the_number_of_calls() -> None:
    assert soak(1_500) == []
