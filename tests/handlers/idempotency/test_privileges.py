"""Idempotent handlers need no privileges beyond `readWrite` on their own database."""

import pytest

from tests.engine.transaction import test_transient_errors, test_write_conflicts
from tests.handlers.idempotency import test_on_failure
from tests.support import random_name
from tests.support.secure_mongod import root
from tests.support.service import Service

__all__ = ["root"]


@pytest.mark.usefixtures("replay_disabled")
@pytest.mark.parametrize(
    "scenario",
    [
        test_transient_errors.test_writes_take_effect_once_whichever_reply_is_lost,
        test_write_conflicts.test_conflicting_handlers_that_consume_their_arguments_lose_no_writes,
        test_on_failure.test_on_failure_replaces_the_handler_and_its_result_is_stored,
    ],
)
async def test_guarantees_hold_with_only_the_read_write_role(api, root, proxy, scenario):
    database = random_name("test")
    _, port = root.address or ("", 0)
    root[database].command("createUser", "user", pwd="pwd", roles=["readWrite"])
    login = {"username": "user", "password": "pwd", "authSource": database}
    await scenario(Service(api, proxy(target_port=port), root, database, **login))
    root[database].command("dropUser", "user")
    root.drop_database(database)
