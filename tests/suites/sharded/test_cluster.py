"""The test cluster is what the other tests in this directory assume."""

import pytest
from pymongo import MongoClient
from pymongo.errors import OperationFailure

from tests.support.driving import done


async def test_a_handler_writes_to_both_shards(service, shard, cluster):
    shard()

    @service.once()
    async def handle(key):
        await service.insert("low", k=99)
        await service.insert("high", k=100)

    await done(handle("key"))

    stored = {
        name: client[service.db.name].c.distinct("_id")
        for name, client in cluster.shard_admins.items()
    }
    assert stored == {"a": ["low"], "b": ["high"]}


def test_the_user_is_limited_to_its_database(cluster, login):
    with (
        MongoClient(cluster.uri(), **login) as client,
        pytest.raises(OperationFailure, match="not authorized"),
    ):
        client.other.c.find_one()


def test_the_load_balancer_is_recognized_by_mongos(load_balanced_uri, login, database_name):
    with MongoClient(load_balanced_uri, **login) as client:
        assert client[database_name].c.find_one() is None
