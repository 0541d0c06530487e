"""A slice of the campaign; `make campaign`, `make mutants` and `make soak` run all of it."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.campaign.campaign import Campaign
from tests.campaign.mutants import Mutant, mutants
from tests.campaign.soak import soak


@pytest.mark.timeout(600)
def test_random_handlers_under_random_faults_leave_what_an_undisturbed_execution_leaves() -> None:
    with Campaign(1, beside=0.5) as campaign:
        (outcome,) = campaign.run(0, 400)
    assert outcome.wrong == {}
    assert outcome.left_open == []
    assert outcome.cold_starts == 10
    assert outcome.wrong_cold_starts == []
    assert campaign.seen.total() > 200
    assert outcome.plain
    assert len(outcome.plain.wrong) > 20  # PyMongo with a retry loop


def test_nothing_grows_with_the_number_of_records() -> None:
    assert soak(1_500) == []


@pytest.mark.parametrize("mutant", mutants(), ids=lambda mutant: mutant.rule)
def test_the_text_of_a_rule_is_where_the_mutants_look_for_it(
    mutant: Mutant, tmp_path: Path
) -> None:
    mutant.write(tmp_path)
