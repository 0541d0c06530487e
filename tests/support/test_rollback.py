"""Lag and rollbacks of the replica set that the tests use."""

import pytest
from pymongo import MongoClient, WriteConcern
from pymongo.errors import WTimeoutError

from saferetry._base.error_codes import Code
from tests.support.failpoints import failpoint
from tests.support.rollback import RollbackSet


@pytest.mark.slice
@pytest.mark.server
@pytest.mark.parametrize("arbiter", [False, True])
def test_a_write_during_lag_is_kept_by_catching_up_and_undone_by_each_rollback(arbiter):
    with RollbackSet(arbiter=arbiter) as servers, MongoClient(servers.uri) as client:
        orders = client.shop.orders
        impatient = orders.with_options(write_concern=WriteConcern("majority", wtimeout=50))
        with servers.lagging(), pytest.raises(WTimeoutError):
            impatient.insert_one({"_id": "kept"})
        for _ in range(2):
            servers.lag()
            with pytest.raises(WTimeoutError):
                impatient.insert_one({"_id": "undone"})
            assert servers.roll_back()
            assert list(orders.find()) == [{"_id": "kept"}]


@pytest.mark.slice
@pytest.mark.server
def test_rollback_waits_for_a_primary_that_is_too_busy_to_step_down():
    refusal = {"failCommands": ["replSetStepDown"], "errorCode": Code.LOCK_TIMEOUT.value}
    with RollbackSet() as servers:
        servers.lag()
        orders = servers.admin.shop.get_collection("orders", write_concern=WriteConcern(1))
        orders.insert_one({})
        with failpoint(servers.admin, "failCommand", {**refusal, "appName": servers.name}, times=2):
            assert servers.roll_back()
