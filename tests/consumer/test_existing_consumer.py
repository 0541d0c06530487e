"""The programs of the page "Keep your loop", under faults."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.chaos.harness import Damage
from tests.consumer.recipe_proof import PROGRAMS, Outcome, RecipeRun

pytestmark = [pytest.mark.apache_kafka, pytest.mark.timeout(600)]

CONTROL = "plain_loop.py"


@pytest.fixture
def run(kafka, mongod, admin, database_name, tmp_path) -> Callable[[str], Outcome]:
    database = admin[database_name]
    return lambda program: RecipeRun(program, kafka, mongod.port, database, tmp_path).run()


@pytest.mark.parametrize("title", [title for title in PROGRAMS if title != CONTROL])
def test_a_recipe_applies_each_message_once(run, admin, database_name, title: str) -> None:
    outcome = run(PROGRAMS[title])
    print(outcome)
    assert outcome.damage == Damage(), outcome
    assert admin[database_name].accounts.count_documents({"cents": 1}) == 5_000
    assert outcome.lost_replies == {"update": 2, "commitTransaction": 2}
    assert outcome.bulk_writes < 500, "the messages did not come in batches"
    assert not outcome.errors


def test_the_plain_loop_doubles_messages_under_each_kind_of_fault(run) -> None:
    outcome = run(PROGRAMS[CONTROL])
    print(outcome)
    assert outcome.lost_replies == {"update": 2}
    for fault in ("lost replies", "kill after the write", "kill after the commit", "expulsion"):
        assert outcome.doubled_by[fault] > 0, outcome
    assert not outcome.errors
