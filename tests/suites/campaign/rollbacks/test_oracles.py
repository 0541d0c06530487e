"""The oracles of the rollback campaign accept what is right, and nothing else."""

import time
from dataclasses import replace

import pytest

from tests.suites.campaign.awaiting import run_sync
from tests.suites.campaign.rollbacks.deployments import DATABASE
from tests.suites.campaign.rollbacks.handlers import HandlerRun
from tests.suites.campaign.rollbacks.plans import (
    HandlerCase,
    Program,
    Statement,
    WriteCase,
    draw_batch,
)
from tests.suites.campaign.rollbacks.writes import WriteRun

CASES = draw_batch(1, 0, rollbacks=5).cases
WRITE_CASES = [case for case in CASES if isinstance(case, WriteCase)]
HANDLER_CASE = next(case for case in CASES if isinstance(case, HandlerCase))

PAID = {"order": {"state": "paid"}, "payments": {"n": 1}}
OPEN = {"order": {"state": "open"}}
TAKEN = {"order": {"state": "taken"}}


def test_a_seed_determines_the_batch():
    assert draw_batch(1, 0, rollbacks=5).cases == CASES
    assert draw_batch(2, 0, rollbacks=5).cases != CASES


def test_plain_pymongo_on_a_healthy_server_satisfies_the_oracle(admin, database_name):
    database = admin[database_name]
    for case in WRITE_CASES:
        # Servers before 8.0 have no `bulkWrite`.
        run = WriteRun(replace(case, collection="c", uses_client_bulk=False), str(case.number))
        for document in run.initial_documents():
            database.c.insert_one(document)
        run_sync(run.run({DATABASE: database}, time.sleep))
        stored = {document["_id"]: document for document in database.c.find()}
        assert (run.acknowledged, run.errors) == (len(case.statements), [])
        assert run.find_problem(stored, had_late_copy=False) is None


@pytest.mark.parametrize(
    ("program", "kind", "acknowledged", "errors", "document", "is_right"),
    [
        (Program.SINK, "upsert", 2, [], {"v": 2}, True),
        (Program.SINK, "upsert", 2, [], {"v": 1}, False),
        (Program.SINK, "upsert", 2, ["NetworkTimeout"], {"v": 1}, True),
        (Program.SINK, "upsert", 2, ["NetworkTimeout"], {"v": 0}, False),
        (Program.SINK, "upsert", 1, ["NetworkTimeout"], {"v": 0}, False),
        (Program.SINK, "upsert", 0, ["NetworkTimeout"], {"v": 0}, True),
        (Program.INSERTS, "insert", 2, ["NetworkTimeout"], None, False),
        (Program.OVERLAPPING, "inc", 2, [], {"v": 0, "n": 1}, False),
        (Program.OVERLAPPING, "inc", 0, ["NetworkTimeout"], {"v": 0, "n": 1}, True),
        (Program.OVERLAPPING, "inc", 0, ["NetworkTimeout"], {"v": 0, "n": 3}, False),
    ],
)
def test_only_an_error_excuses_a_document(program, kind, acknowledged, errors, document, is_right):
    statements = [Statement(kind, key=0, value=value) for value in (1, 2)]
    case = replace(WRITE_CASES[0], program=program, initial={0: 0}, statements=statements)
    run = WriteRun(case, "case", acknowledged=acknowledged, sent=2, errors=errors)
    problem = run.find_problem({"case/0": document}, had_late_copy=False)
    assert (problem is None) == is_right


@pytest.mark.parametrize(
    ("raises", "reports", "documents", "problem"),
    [
        (False, ["handled"], PAID, None),
        (False, ["handled"], TAKEN, None),
        (True, ["failed"], TAKEN, None),
        (False, [], PAID, "never finished"),
        (False, ["handled"], OPEN, "passed without effect or durable cause"),
        (False, ["paid"], TAKEN, "reported a payment that is lost"),
        (True, ["failed"], OPEN, "failed without a durable cause"),
        (True, ["paid", "failed"], PAID, "failed although it took effect"),
        (False, ["paid"], {**PAID, "payments": {"n": 2}}, "took effect twice"),
        (False, ["paid"], {"order": {"state": "paid"}}, "took effect in part"),
    ],
)
def test_a_report_must_agree_with_the_stored_documents(raises, reports, documents, problem):
    case = replace(HANDLER_CASE, number=1, guard="read", raises=raises, is_invalid=False)
    run = HandlerRun(case, "batch", is_transactional=True, reports=reports)
    stored = {f"batch/1/{name}": document for name, document in documents.items()}
    assert run.find_problem(stored) == problem
