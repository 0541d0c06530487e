"""What a chunk migration does to a transaction that its shard rolls back, with plain PyMongo.

This reproduces the fault of MongoDB 8 for which handlers refuse a balanced cluster. If it fails on
a new release, that release may have fixed the fault: revisit the versions in `balancer.py`.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from pymongo import MongoClient, WriteConcern
from pymongo.errors import OperationFailure

from tests.support import PATIENCE, eventually, random_name

pytestmark = [
    pytest.mark.server,
    pytest.mark.xdist_group("rollback"),
    pytest.mark.slow,  # starts a replica set of three, or restarts a server
]

BEFORE_CRITICAL_SECTION = "moveChunkHangAtStep4"
# The seconds for which the migration gets to finish during the lag. Where it does, it takes a few.
MIGRATION_TIME = 5


@pytest.mark.parametrize(
    ("recipient_has_chunk", "last_safe_series"),
    [(True, [7, 0]), (False, [8, 0])],
    ids=["a further chunk", "the first chunk"],
)
def test_a_migration_keeps_half_of_a_transaction_on_mongodb_8(
    lagging_cluster, recipient_has_chunk, last_safe_series
):
    cluster, name = lagging_cluster, random_name("test")
    is_unsafe = cluster.admin.server_info()["versionArray"][:2] > last_safe_series
    donor, namespace = cluster.shard_sets["b"], f"{name}.moving"
    login = cluster.create_database(name, primary_shard="b")
    through_mongos, on_donor = cluster.admin.admin.command, donor.admin.admin.command
    through_mongos("shardCollection", namespace, key={"_id": 1})
    if recipient_has_chunk:
        through_mongos("split", namespace, middle={"_id": 100})
        through_mongos("moveChunk", namespace, find={"_id": 100}, to="a")

    def migrate():
        with suppress(OperationFailure):  # the rollback may interrupt it
            through_mongos("moveChunk", namespace, find={"_id": 1}, to="a")

    def has_moved():
        uuid = cluster.admin.config.collections.find_one(namespace)["uuid"]
        return cluster.admin.config.chunks.find_one({"uuid": uuid, "shard": "b"}) is None

    with (
        MongoClient(cluster.uri(name), w="majority", **login) as client,
        ThreadPoolExecutor(1) as pool,
    ):
        # Both counters are on the donor, so the transaction commits in one phase.
        collections = [client[name].moving, client[name].staying]
        for collection in collections:
            collection.insert_one({"_id": 1, "n": 0})
        entered = on_donor("configureFailPoint", BEFORE_CRITICAL_SECTION, mode="alwaysOn")["count"]
        pool.submit(migrate)
        wait = {"timesEntered": entered + 1, "maxTimeMS": int(1000 * PATIENCE)}
        on_donor("waitForFailPoint", BEFORE_CRITICAL_SECTION, **wait)

        with donor.lagging(), client.start_session() as session:
            # A commit with `w=majority` would wait here, and the failover would interrupt it.
            with session.start_transaction(write_concern=WriteConcern(1)):
                for collection in collections:
                    collection.update_one({"_id": 1}, {"$inc": {"n": 1}}, session=session)
            on_donor("configureFailPoint", BEFORE_CRITICAL_SECTION, mode="off")
            with suppress(AssertionError):
                eventually(has_moved, PATIENCE if is_unsafe else MIGRATION_TIME)
            assert donor.roll_back()
        counts = [collection.find_one()["n"] for collection in collections]

    assert counts == ([1, 0] if is_unsafe else [0, 0])
