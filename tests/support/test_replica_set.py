"""Failover of the replica set that the tests use."""

import pytest
from pymongo import MongoClient

from tests.support.replica_set import ReplicaSet


@pytest.mark.slice
@pytest.mark.server
def test_replica_set_fails_over_after_a_stepdown_and_a_crash():
    with ReplicaSet() as servers, MongoClient(servers.uri, w="majority") as client:
        first = servers.primary()
        servers.step_down()
        second = servers.primary(whole=True)
        client.shop.orders.insert_one({})
        second.kill()
        third = servers.primary()
        client.shop.orders.insert_one({})
        assert first is not second is not third
        assert servers.proxy_of(third).hits == 0
