"""A message is never blamed for what the server cannot do."""

import pytest
from pymongo.errors import OperationFailure

from saferetry._base.logins import is_rejected_login
from saferetry._engine.attempt.model import Failed
from saferetry._engine.attempt.verdict import Verdict, decide
from tests.support import eventually, fail_command

COSMOS_WRAPPER = (
    "Error=2, Details='Response status code does not indicate success: BadRequest (400); "
    'Substatus: 1101;\nReason: (Message: {"Errors":["Transaction is not active"]}'
)


@pytest.mark.parametrize(
    ("code", "text", "verdict"),
    [
        (2, "Transaction is not active", Verdict.BLOCK),
        (2, "Transaction isn't active", Verdict.BLOCK),
        (2, COSMOS_WRAPPER, Verdict.BLOCK),
        (2, "unknown operator: $Transaction is not active", Verdict.FAIL),
        (2, "$in needs an array", Verdict.FAIL),
        (59, "no such command", Verdict.BLOCK),
        (115, "Command is not supported", Verdict.BLOCK),
        (238, "not implemented", Verdict.BLOCK),
        (303, "Feature not supported: 'causal consistency'", Verdict.BLOCK),
        (323, "the command distinct is not in API Version 1", Verdict.BLOCK),
    ],
)
def test_the_verdict_on_an_error_of_a_compatible_server(code, text, verdict):
    error = OperationFailure(text, code, {"code": code, "errmsg": text})
    assert decide(Failed(error)) is verdict


@pytest.mark.parametrize("command", ["insert", "commitTransaction"])
def test_an_unsupported_command_stops_the_consumer_without_a_dead_letter(shop, admin, command):
    app = shop.app()
    shop.add_insert_handler(app, dead_letters=shop.dead)
    shop.produce("a")
    with (
        fail_command(admin, app_name=shop.name, commands=[command], errorCode=115),
        pytest.raises(OperationFailure, match="is not at fault"),
        shop.running(app) as run,
    ):
        eventually(lambda: run.done() or shop.stored_offsets)
    assert (shop.stored_offsets, shop.effects) == ({}, [])


def test_an_id_that_a_rejection_quotes_does_not_decide_the_verdict(admin, database_name):
    orders = admin[database_name].orders
    orders.insert_one({"_id": "Transaction is not active", "lines": 1})
    with pytest.raises(OperationFailure, match="is not active") as rejection:
        orders.update_one({}, {"$push": {"lines": 2}})
    assert (rejection.value.code, decide(Failed(rejection.value))) == (2, Verdict.FAIL)


@pytest.mark.parametrize(
    ("code", "text", "is_login"),
    [
        (13, "Command find requires authentication", True),
        (13, 'not authorized on a to execute command { q: "requires authentication" }', False),
        (8000, "bad auth : authentication failed", True),
        (8000, "user is not allowed to do action [find] on [logs.bad auth]", False),
    ],
)
def test_data_that_a_refusal_quotes_does_not_make_it_a_rejected_login(code, text, is_login):
    error = OperationFailure(text, code, {"code": code, "errmsg": text})
    assert is_rejected_login(error) is is_login
