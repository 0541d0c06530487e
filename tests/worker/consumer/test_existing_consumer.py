"""The programs of the page "Keep your loop", under faults."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.suites.chaos.harness import Damage
from tests.worker.consumer.recipe_proof import PROGRAMS, Outcome, RecipeRun

pytestmark = [pytest.mark.apache_kafka, pytest.mark.timeout(600)]

PLAIN = "plain_loop.py"
SINGLE = "single_message_loop.py"


def without_saferetry(recipe: str) -> str:
    """Return the loop on plain PyMongo, with tenacity in place of the decorator."""
    replacements = {
        "from saferetry import App, MongoClient": "from pymongo import MongoClient, errors",
        'app = App("billing", client)': "from tenacity import retry, retry_if_exception_type",
        "@app.once()": "@retry(retry=retry_if_exception_type(errors.AutoReconnect))",
    }
    for old, new in replacements.items():
        assert old in recipe
        recipe = recipe.replace(old, new)
    return recipe


@pytest.fixture
def run(kafka, mongod, admin, database_name, tmp_path) -> Callable[[str], Outcome]:
    database = admin[database_name]
    return lambda program: RecipeRun(program, kafka, mongod.port, database, tmp_path).run()


@pytest.mark.parametrize("title", [title for title in PROGRAMS if title not in (PLAIN, SINGLE)])
def test_a_recipe_applies_each_message_once(run, admin, database_name, title: str) -> None:
    outcome = run(PROGRAMS[title])
    print(outcome)
    assert outcome.damage == Damage(), outcome
    assert admin[database_name].accounts.count_documents({"cents": 1}) == 5_000
    assert outcome.lost_replies == {"update": 2, "commitTransaction": 2}
    assert outcome.bulk_writes < 500, "the messages did not come in batches"
    assert not outcome.errors


def test_the_plain_loop_doubles_messages_under_each_kind_of_fault(run) -> None:
    outcome = run(without_saferetry(PROGRAMS["confluent_loop.py"]))
    print(outcome)
    assert outcome.lost_replies == {"update": 2}
    for fault in ("lost replies", "kill after the write", "kill after the commit", "expulsion"):
        assert outcome.doubled_by[fault] > 0, outcome
    assert not outcome.errors


def test_the_loop_over_single_messages_applies_each_once(run, admin, database_name) -> None:
    outcome = run(PROGRAMS[SINGLE])
    assert outcome.damage == Damage(), outcome
    assert admin[database_name].accounts.count_documents({"cents": 1}) == 200
    assert outcome.lost_replies == {"update": 2, "commitTransaction": 2}
    assert not outcome.errors


@pytest.mark.parametrize(("title", "missing"), [(PLAIN, 1), (SINGLE, 0)])
def test_both_loops_pass_invalid_messages_but_only_the_plain_one_loses_a_failed_write(
    kafka, mongod, admin, database_name, tmp_path, title: str, missing: int
) -> None:
    recipe = RecipeRun(PROGRAMS[title], kafka, mongod.port, admin[database_name], tmp_path)
    # Both are JSON, because anything else would stop the plain loop in its deserializer.
    outcome = recipe.run_with_failures(invalid=[b"[]", b"{}"])
    assert outcome.damage == Damage(missing=missing), outcome
    assert not outcome.errors
