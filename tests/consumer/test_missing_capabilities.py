"""A message is never blamed for what the server cannot do."""

import pytest
from pymongo.errors import OperationFailure

from saferetry._idempotency.model import Failed
from saferetry._idempotency.verdict import Verdict, decide
from tests.support import eventually, fail_command


@pytest.mark.parametrize(
    ("code", "text", "verdict"),
    [
        (2, "Transaction is not active", Verdict.BLOCK),
        (2, "Transaction isn't active", Verdict.BLOCK),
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
