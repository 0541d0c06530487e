"""Idempotent handlers need no privileges beyond `readWrite` on their own database."""

import secrets
from collections.abc import Iterator
from typing import Any

import pytest
from pymongo import MongoClient

from tests.conftest import RawClient
from tests.idempotency import test_on_failure
from tests.support import Mongod, random_name
from tests.support.service import Service
from tests.transaction import test_transient_errors, test_write_conflicts


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RawClient]:
    """A client with the root role on a replica set that requires authentication."""
    key_file = tmp_path_factory.mktemp("auth") / "key"
    key_file.write_text(secrets.token_hex(32))
    key_file.chmod(0o600)
    with Mongod(extra_args=["--auth", "--keyFile", str(key_file)]) as server:
        with MongoClient[dict[str, Any]](server.uri) as client:
            client.admin.command("createUser", "root", pwd="root", roles=["root"])
        with MongoClient[dict[str, Any]](server.uri, username="root", password="root") as client:
            yield client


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
