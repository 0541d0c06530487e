"""Inspecting in-flight operations with `$currentOp`."""

import pytest
from pymongo import MongoClient
from pymongo.errors import NetworkTimeout

from tests.support import app_name, eventually, hold_inserts, running, wait_until_idle
from tests.support.timeouts import short_socket_timeout


def test_held_inserts_are_reported_as_executing_and_their_retries_as_waiting(
    mongod, admin, database_name
):
    def executing():
        return sorted(operation.is_executing for operation in running(admin, name))

    name = app_name()
    with MongoClient(mongod.uri, appName=name) as client:
        with hold_inserts(admin, f"{database_name}.c"):
            for _ in range(2):  # the driver sends each insert twice
                with short_socket_timeout("insert"), pytest.raises(NetworkTimeout):
                    client[database_name].c.insert_one({})
            eventually(lambda: executing() == [False, False, True, True])
            with pytest.raises(TimeoutError, match="insert"):
                wait_until_idle(admin, name, timeout=0.2)
        wait_until_idle(admin, name)
    assert admin[database_name].c.count_documents({}) == 2
