"""The scope and duration of the failpoint helpers."""

import pytest
from pymongo import MongoClient
from pymongo.errors import ExecutionTimeout, OperationFailure

from tests.support import app_name, fail_command, failpoint, hold_updates


def test_fail_command_affects_one_app_name_within_its_context(mongod, admin, database_name):
    name = app_name()
    with MongoClient(mongod.uri, appName=name) as client:
        with (
            fail_command(admin, app_name=name, commands=["insert"], errorCode=2),
            pytest.raises(OperationFailure),
        ):
            admin[database_name].c.insert_one({})
            client[database_name].c.insert_one({})
        client[database_name].c.insert_one({})
    assert admin[database_name].c.count_documents({}) == 2


def test_limited_failpoint_that_any_client_could_use_up_is_refused(admin):
    data = {"failCommands": ["update"], "errorCode": 2}
    with pytest.raises(ValueError, match="appName"), failpoint(admin, "failCommand", data, times=1):
        pass


def test_interruptible_hold_ends_when_max_time_ms_expires(admin, database_name):
    update = {"q": {"_id": 1}, "u": {"$inc": {"n": 1}}, "upsert": True}
    with (
        hold_updates(admin, f"{database_name}.c", interruptible=True),
        pytest.raises(ExecutionTimeout),
    ):
        admin[database_name].command("update", "c", updates=[update], maxTimeMS=100)
    assert admin[database_name].c.count_documents({}) == 0
