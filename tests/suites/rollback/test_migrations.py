"""What a chunk migration does to a transaction that its shard rolls back, with plain PyMongo."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from pymongo import MongoClient, WriteConcern
from pymongo.errors import OperationFailure

from saferetry._cli.doctor import examine
from tests.support import PATIENCE, eventually, random_name

pytestmark = [
    pytest.mark.server,
    pytest.mark.xdist_group("rollback"),
    pytest.mark.slow,  # starts a replica set of three, or restarts a server
]

BEFORE_CRITICAL_SECTION = "moveChunkHangAtStep4"
# The seconds for which the migration gets to finish during the lag. Where it does, it takes a few.
MIGRATION_TIME = 5


def test_doctor_warns_if_and_only_if_a_migration_can_tear_a_transaction(lagging_cluster):
    cluster, name = lagging_cluster, random_name("test")
    donor = cluster.shard_sets["b"]
    login = cluster.create_database(name, primary_shard="b")
    cluster.admin.admin.command("shardCollection", f"{name}.moving", key={"_id": 1})
    uri = cluster.uri(name).replace("//", f"//{login['username']}:{login['password']}@")
    is_warned = "migrations" in {finding.topic for finding in examine(uri)}

    def migrate():
        with suppress(OperationFailure):  # the rollback may interrupt it
            cluster.admin.admin.command("moveChunk", f"{name}.moving", find={"_id": 1}, to="a")

    def has_moved():
        uuid = cluster.admin.config.collections.find_one(f"{name}.moving")["uuid"]
        return cluster.admin.config.chunks.find_one({"uuid": uuid})["shard"] == "a"

    with MongoClient(uri, w="majority") as client, ThreadPoolExecutor(1) as pool:
        collections = [client[name].moving, client[name].staying]
        for collection in collections:
            collection.insert_one({"_id": 1, "n": 0})
        command = donor.admin.admin.command
        entered = command("configureFailPoint", BEFORE_CRITICAL_SECTION, mode="alwaysOn")["count"]
        pool.submit(migrate)
        wait = {"timesEntered": entered + 1, "maxTimeMS": int(1000 * PATIENCE)}
        command("waitForFailPoint", BEFORE_CRITICAL_SECTION, **wait)

        with donor.lagging(), client.start_session() as session:
            with session.start_transaction(write_concern=WriteConcern(1)):
                for collection in collections:
                    collection.update_one({"_id": 1}, {"$inc": {"n": 1}}, session=session)
            command("configureFailPoint", BEFORE_CRITICAL_SECTION, mode="off")
            with suppress(AssertionError):
                eventually(has_moved, PATIENCE if is_warned else MIGRATION_TIME)
            assert donor.roll_back()
        counts = [collection.find_one()["n"] for collection in collections]

    assert counts == ([1, 0] if is_warned else [0, 0])
