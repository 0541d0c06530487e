"""The comparison fails for each change that is not announced, and for each stale entry."""

import pytest

from tests.compatibility.comparison.differences import (
    Difference,
    Intended,
    differences,
    stale,
    unexplained,
)
from tests.compatibility.comparison.intended import INTENDED, becomes
from tests.compatibility.comparison.running import ROOT, SECTIONS

CHANGELOG = (
    "# Changelog\n\n## 0.6.0\n\n- Refunds are\n  booked.\n\n## 0.5.0\n\n- Fees are booked.\n"
)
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


@pytest.mark.parametrize(
    ("from_json", "received", "is_excused"),
    [
        ("Order(id='7')", "Order(id='7')", True),
        ("Order(id='7')", "raises ValidationError", False),
        ("dict('id': '7')", "dict('id': '7')", False),
        ("dict('id': '7')", "dict('id': '7', 'reason': None)", False),
    ],
)
def test_validation_excuses_no_change_to_a_typed_dict(from_json, received, is_excused):
    case = "decoding / called with a message / sync / model or TypedDict / {} / order"
    found = [
        Difference(
            case.format("json.loads"), "received", "dict('id': '7', 'reason': 'fraud')", received
        )
    ]
    candidate = {case.format("no decoder"): {"received": from_json}}

    assert unexplained(found, INTENDED["0.6"], candidate) == ([] if is_excused else found)


def test_an_entry_is_announced_only_by_a_later_release():
    assert BOOKED.is_announced(CHANGELOG, "0.5")
    assert not BOOKED.is_announced(CHANGELOG, "0.6")
    assert not BOOKED.is_announced(CHANGELOG, "0.4")


def test_an_entry_is_announced_before_its_release_has_a_number():
    assert BOOKED.is_announced(CHANGELOG.replace("0.6.0", "Unreleased"), "0.5")


@pytest.mark.parametrize("release", INTENDED)
def test_each_intended_difference_has_a_section_and_a_line_in_the_changelog(release):
    changelog = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")

    assert [each for each in INTENDED[release] if not each.is_announced(changelog, release)] == []
    assert {each.section for each in INTENDED[release]} <= set(SECTIONS)
