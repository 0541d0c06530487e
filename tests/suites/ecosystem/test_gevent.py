"""An app in a process that gevent has patched. The programs are in `gevent_cases.py`."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from saferetry._tools.lab.ports import reserve_port
from tests.support.topic_reader import read_to_end

pytestmark = pytest.mark.slow  # starts many processes

CASES = Path(__file__).with_name("gevent_cases.py")


@pytest.fixture
def run_case(mongod, database_name):
    """Run a case, by default while Kafka is down, and return its output."""

    def run(case: str, kafka: str | None = None) -> str:
        uri = f"mongodb://127.0.0.1:{mongod.port}/{database_name}?replicaSet=rs0"
        command = [sys.executable, CASES, case, uri, kafka or f"127.0.0.1:{reserve_port()}"]
        process = subprocess.run(command, capture_output=True, text=True, timeout=240, check=False)
        assert process.returncode == 0, process.stderr
        assert "Traceback" not in process.stderr
        return process.stdout

    return run


@pytest.mark.apache_kafka
def test_the_relay_delivers_without_blocking_other_greenlets(run_case, kafka, database_name):
    kafka.create_topic(database_name)
    assert run_case("deliver", kafka.address) == "blocked by []\n"
    assert [each.value() for each in read_to_end(kafka, database_name)] == [b"first", b"second"]


def test_requests_go_on_while_the_relay_waits_for_kafka(run_case, admin, database_name):
    assert run_case("outage") == "blocked by []\n"
    assert admin[database_name].saferetry_outbox.count_documents({}) == 2


def test_consuming_a_topic_is_refused(run_case):
    refusal = run_case("consume")
    assert "gevent" in refusal
    assert "process of its own" in refusal


def test_a_greenlet_joins_the_transaction_only_with_its_context(run_case, admin, database_name):
    run_case("spawn")
    assert admin[database_name].orders.distinct("_id") == ["outside"]
