"""A quick part of the model. `make long-suites STEPS=model` runs 300,000 cases."""

from collections import Counter

import pytest

from saferetry._client.retry.resend import no_ops
from tests.client.retry.model.calls import COVERED, LIMITS, Fault, Topology, run_model

pytestmark = pytest.mark.slow  # makes hundreds of calls


@pytest.fixture
def database(admin, database_name):
    return admin[database_name]


def test_result_is_that_of_the_statements_one_by_one_or_the_call_raises(database):
    results = list(run_model(database, 1, 1_500, COVERED))
    assert [result.details for result in results if result.verdict == "wrong"] == []
    errors = Counter((each.topology, each.fault) for each in results if each.verdict == "error")
    cases = Counter((each.topology, each.fault) for each in results)
    assert all(errors[situation] < cases[situation] / 2 for situation in COVERED)
    assert Topology.REPLICA_SET not in {topology for topology, _ in errors}
    assert (Topology.UNSHARDED, Fault.ROLLBACK) not in errors


def test_rule_of_a_replica_set_would_be_wrong_on_a_sharded_collection(database, monkeypatch):
    def plan_for_one_piece(writes, chains, histories, _codec):
        return no_ops.plan_for_one_piece(writes, chains, histories[-1])

    monkeypatch.setattr(no_ops, "plan_for_pieces", plan_for_one_piece)
    results = run_model(database, 1, 100, [(Topology.SHARDED, Fault.ROLLBACK)])
    assert "wrong" in {result.verdict for result in results}


@pytest.mark.parametrize("situation", LIMITS, ids=lambda situation: situation[1])
def test_limit_that_the_manual_states_is_real(database, situation):
    assert "wrong" in {result.verdict for result in run_model(database, 1, 300, [situation])}
