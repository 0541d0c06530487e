"""`saferetry doctor` through mongos."""

import pytest

from saferetry._cli.doctor import examine


@pytest.fixture
def doctor(cluster, login, database_name):
    """A function that runs doctor, by default as a `readWrite` user, and returns its findings."""

    def run(uri=None, *, user=login, **options):
        uri = uri or cluster.uri(database_name)
        uri = uri.replace("//", f"//{user['username']}:{user['password']}@")
        return {finding.topic: finding for finding in examine(uri, **options)}

    return run


def test_the_probe_passes_through_two_mongos(doctor, cluster, admin, database_name):
    # The wide latency window lets the driver pick either mongos for each command.
    uri = f"{cluster.uri(database_name)}&localThresholdMS=10000"
    for _ in range(5):
        findings = doctor(uri, with_probe=True)
        assert [finding for finding in findings.values() if finding.is_wrong] == []
        assert "after killSessions" in findings["facts"].found
    assert admin[database_name].list_collection_names() == []
