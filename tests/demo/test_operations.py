"""Inspecting in-flight operations with `$currentOp`."""

import pytest
from pymongo import MongoClient
from pymongo.errors import NetworkTimeout

from tests.support import app_name, hold_inserts, running, wait_until_idle


def test_held_inserts_are_reported_as_executing_and_their_retries_as_waiting(
    mongod, admin, database_name
):
    name = app_name()
    with MongoClient(mongod.uri, appName=name, socketTimeoutMS=250) as client:
        with hold_inserts(admin, f"{database_name}.c"):
            for _ in range(2):  # the driver sends each insert twice
                with pytest.raises(NetworkTimeout):
                    client[database_name].c.insert_one({})
            executing = [operation.is_executing for operation in running(admin, name)]
            assert sorted(executing) == [False, False, True, True]
            with pytest.raises(TimeoutError, match="insert"):
                wait_until_idle(admin, name, timeout=0.2)
        wait_until_idle(admin, name)
    assert admin[database_name].c.count_documents({}) == 2
