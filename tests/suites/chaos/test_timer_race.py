"""A slice of the long suite `timer-race`, and checks that its oracle would notice damage."""

import pytest

from tests.suites.chaos import timer_history
from tests.suites.chaos.timer_race import TOPOLOGIES, race


@pytest.mark.slice
@pytest.mark.server
@pytest.mark.timeout(800)
@pytest.mark.parametrize("topology", TOPOLOGIES)
def test_only_a_keys_latest_timer_fires_through_faults(topology):
    report = race(topology, rounds=1, firings=20)
    assert (report.damage, report.errors) == ([], []), str(report)


@pytest.mark.slice
@pytest.mark.server
@pytest.mark.timeout(800)
def test_the_race_finds_the_damage_of_an_index_that_is_not_unique():
    report = race("replica-set", rounds=1, firings=20, mutant="a key has one timer")
    assert any("fired after their replacement" in each for each in report.damage), str(report)


def history(*steps):
    """Return the entries of one key. Each step is an action and a token, as in "set a"."""
    parts = (step.partition(" ") for step in steps)
    return [
        {"key": "k", "action": action, "token": token, "due": 1, "at": 1}
        for action, _, token in parts
    ]


@pytest.mark.parametrize(
    ("entries", "stored", "fault"),
    [
        (history("cancel", "set a", "set b", "fire b", "set c"), "c", None),
        (history("set a", "set b", "fire a", "fire b"), "", "fired after their replacement"),
        (history("set a", "cancel", "fire a"), "", "fired after their cancellation"),
        (history("set a", "fire a", "fire a"), "", "took effect again"),
        (history("fire a"), "", "were set by a rolled-back attempt"),
        ([*history("set a"), history("fire a")[0] | {"at": 0.9}], "", "fired early"),
        (history("set a"), "", "are lost"),
        (history("set a", "set b"), "ab", "remain without cause"),
    ],
)
def test_the_oracle_reports_each_kind_of_damage(entries, stored, fault):
    found = timer_history.errors(entries, [("k", token) for token in stored])
    assert found == ([f"1 timers with a key {fault}"] if fault else [])


def test_a_run_whose_cancellations_meet_no_timer_proves_too_little():
    counts = timer_history.tally(history("cancel", "set a", "set b", "fire b", "cancel"))
    assert timer_history.omissions(counts) == ["the run had no cancellations"]
