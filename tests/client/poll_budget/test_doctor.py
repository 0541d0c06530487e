"""`saferetry doctor` shows whether calls fit into the poll interval."""

import pytest

from saferetry._tools.cli.doctor import examine


@pytest.mark.parametrize(
    ("interval", "records", "expected"),
    [
        ("", "", "90 s + 30 s for its last attempt = 120 s"),
        ("8000", "2", "(8 s - 10%) / 2 records = 3.6 s"),
        ("300000", "500", "each operation of a bulk write, up to 270 s"),
        ("300000", "500", "reserve of 135 s, so one call may wait for 135.27 s"),
        ("1", "9", "= 0.0001 s"),  # the doctor's own commands are exempt
    ],
)
def test_doctor_prints_the_worst_case(mongod, monkeypatch, interval, records, expected):
    monkeypatch.setenv("SAFERETRY_MAX_POLL_INTERVAL_MS", interval)
    monkeypatch.setenv("SAFERETRY_MAX_POLL_RECORDS", records)
    findings = {finding.topic: finding for finding in examine(mongod.uri)}
    assert expected in findings["poll interval"].found
    assert not findings["server"].is_wrong


@pytest.mark.parametrize("option", ["serverSelectionTimeoutMS=3000", "timeoutMS=0"])
def test_doctor_counts_the_whole_retry_budget_of_a_write(mongod, monkeypatch, option):
    monkeypatch.setenv("SAFERETRY_RETRY_MS", "60000")
    uri = f"{mongod.uri}&socketTimeoutMS=5000&{option}"
    findings = {finding.topic: finding for finding in examine(uri)}
    assert "60 s of retries" in findings["waiting"].found


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("serverSelectionTimeoutMS=2000", "for 20 s"),
        ("timeoutMS=3000", "for 3 s"),
        ("timeoutMS=60000", "for 60 s"),
        ("timeoutMS=0&socketTimeoutMS=5000", "for 20 s"),
        ("timeoutMS=0", "without a time limit"),
    ],
)
def test_doctor_names_the_time_for_which_a_write_is_retried(mongod, monkeypatch, options, expected):
    monkeypatch.delenv("SAFERETRY_RETRY_MS", raising=False)
    findings = {finding.topic: finding for finding in examine(f"{mongod.uri}&{options}")}
    assert findings["writes"].found == f"retried with the same txnNumber {expected}"
