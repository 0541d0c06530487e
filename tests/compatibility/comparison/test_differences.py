"""The comparison fails for each change that is not intended, and for each stale entry."""

import pytest

from tests.compatibility.comparison.differences import (
    Difference,
    Intended,
    differences,
    stale,
    unexplained,
)
from tests.compatibility.comparison.intended import INTENDED, becomes
from tests.compatibility.comparison.running import SECTIONS

BOOKED = Intended("Refunds are booked", "calls", "refund", becomes("stored", "booked"))


def costing(count):
    return {"relay": {"writes": {"cost": count, "factor": 2, "slack": 1}}}


@pytest.mark.parametrize(
    "candidate",
    [{"a": {"stored": 2}}, {"a": {}}, {}, {"a": {"stored": 1}, "b": {"stored": 1}}],
    ids=["another value", "a missing observation", "a missing case", "a further case"],
)
def test_a_change_is_a_difference(candidate):
    assert len(differences({"a": {"stored": 1}}, candidate)) == 1


def test_a_cost_differs_only_above_its_tolerance():
    assert differences(costing(10), costing(0)) == []
    assert differences(costing(10), costing(21)) == []
    assert differences(costing(10), costing(22)) == [Difference("relay", "writes", 10, 22)]


def test_an_entry_excuses_only_its_own_cases_and_outcome():
    announced = Difference("calls / refund", "stored", "lost", "booked")
    others = [
        Difference("calls / refund of a fee", "stored", "lost", "booked"),
        Difference("calls / refund", "stored", "lost", "booked twice"),
        Difference("calls / refund", "received", "lost", "booked"),
    ]

    assert unexplained([announced, *others], [BOOKED], {}) == others
    assert stale([announced], [BOOKED], {}) == []
    assert stale(others, [BOOKED], {}) == [BOOKED]


def test_each_intended_difference_has_a_section():
    assert {each.section for each in INTENDED} <= set(SECTIONS)
