"""How `PollBudget` shares an interval, on a simulated clock."""

import math
import subprocess
import sys

import pytest

from saferetry import Settings
from saferetry._base.deadline import time_left
from saferetry._client.poll_budget.call_deadline import deadline_for
from saferetry._client.poll_budget.poll_share import PollSettings
from saferetry._client.poll_budget.share import Share, current_poll
from saferetry.errors import ConfigurationError
from saferetry.kafka import PollBudget
from saferetry.testing import MockClient


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


def take_seconds(units: int = 1) -> float:
    share = Share.take(current_poll.get(), units)
    return math.inf if share is None else share.seconds


@pytest.mark.parametrize("records", [3, None, ["a", "b", "c"], {0: ["a"], 1: ["b", "c"]}])
def test_unused_time_goes_to_later_messages(records):
    clock = Clock()
    budget = PollBudget(10_000, 3, clock=clock)
    budget.start(records)
    assert budget().remaining() == 9 - 2 * 1.5
    clock.now = 1
    assert take_seconds() == 8 - 1.5
    clock.now = 5
    assert budget().remaining() == 4
    clock.now = 9.5
    assert take_seconds() == 0


def test_block_takes_one_share_for_all_its_calls():
    budget = PollBudget(10_000, 3, clock=Clock())
    budget.start()
    with budget():
        for _ in range(5):
            with deadline_for(MockClient()):
                assert time_left() <= 6
    assert budget().remaining() == 9 - 1.5


def test_thread_is_usable_after_the_loop():
    clock = Clock()
    budget = PollBudget(10_000, 3, clock=clock)
    budget.start(1)
    clock.now = 11
    assert [take_seconds(), take_seconds()] == [3, math.inf]
    budget.start()
    budget.stop()
    assert take_seconds() == math.inf


@pytest.mark.parametrize(
    ("config", "options", "share"),
    [
        ({"max.poll.interval.ms": "60000"}, {}, 54),
        ({"group.id": "g"}, {"max_poll_records": 10}, 135 + 13.5),
        ({"max_poll_interval_ms": 10_000_000}, {"library": "kafka-python"}, 4_500 + 9),
        ({}, {"settings": Settings(max_poll_interval_ms=80_000, max_poll_records=2)}, 36 + 18),
    ],
)
@pytest.mark.usefixtures("driven_clock")
def test_budget_from_a_consumers_configuration(config, options, share, caplog):
    budget = PollBudget.from_config(config, **options)
    budget.start()
    assert budget().remaining() == pytest.approx(share)
    assert "commits offsets automatically" in caplog.text


@pytest.mark.parametrize(
    ("misuse", "message"),
    [
        (lambda: PollBudget(1000), "SAFERETRY_MAX_POLL_RECORDS"),
        (lambda: PollBudget(0, 1), "positive integer"),
        (PollBudget(1000, 1), "call start"),
        (lambda: PollBudget(1000, 1).start("three"), "number of polled messages"),
        (lambda: PollBudget.from_config({"max.poll.interval.ms": "5s"}), "whole number"),
    ],
)
def test_misuse_is_explained(misuse, message):
    with pytest.raises(ConfigurationError, match=message):
        misuse()


def test_import_needs_no_kafka_library():
    script = "import sys; sys.modules['confluent_kafka'] = None; import saferetry.kafka"
    subprocess.run([sys.executable, "-c", script], check=True)


def test_each_unit_of_work_takes_a_share_of_what_is_left():
    clock = Clock()
    budget = PollBudget(10_000, 9, clock=clock)
    budget.start()
    assert take_seconds(3) == 9 - 6 * 0.5
    clock.now = 3
    assert take_seconds(2) == 6 - 4 * 0.5
    clock.now = 4
    assert take_seconds(100) == 5


@pytest.mark.usefixtures("driven_clock")
def test_repeated_bulk_write_takes_its_shares_once():
    budget = PollBudget(10_000, 9, clock=Clock())
    budget.start()
    share = Share.take(current_poll.get(), 1)
    for _ in range(3):
        share.grow_to(3)
    assert share.seconds == 9 - 6 * 0.5
    assert take_seconds() == 9 - 5 * 0.5


def test_settings_deduct_the_time_of_failed_calls_for_one_interval(monkeypatch):
    def fail_after(seconds: float) -> None:
        shares = [Share.take(poll, 500), Share.take(poll, 500)]  # of two concurrent tasks
        clock.now += seconds
        for share in shares:
            poll.count_as_lost(share)

    clock = Clock()
    monkeypatch.setattr("saferetry._base.clock.monotonic", clock)
    poll = PollSettings(Settings(max_poll_records=500))
    assert [poll.take(units) for units in (1, 50, 500, 5000)] == [135.27, 148.5, 270, 270]
    fail_after(100)
    clock.now += 20
    assert [poll.take(units) for units in (1, 50, 500)] == [135.27, 148.5, 170]
    fail_after(160)
    assert [poll.take(units) for units in (1, 50, 500)] == [135.27, 10, 0]
    clock.now = 300
    assert poll.take(500) == 270
