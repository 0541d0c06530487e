"""Outside handlers, a write that returns is stored, also if an earlier send was rolled back."""

from contextlib import nullcontext, suppress

import pytest
from pymongo import UpdateOne
from pymongo.errors import AutoReconnect, BulkWriteError, DuplicateKeyError, WriteConcernError

from tests.suites.rollback.site import LAGGING, on_replica_set, through_mongos
from tests.support.driving import done
from tests.support.failpoints import hold_updates

pytestmark = pytest.mark.slow  # starts a replica set of three, or restarts a server


def assignments(values, field="n"):
    return [UpdateOne({"_id": key}, {"$set": {field: n}}, upsert=True) for key, n in values]


@through_mongos
@pytest.mark.parametrize("repeats_keys", [False, True])
async def test_statements_that_one_shard_has_rolled_back_are_sent_again(site, repeats_keys):
    values = [(LAGGING, 1), (1, 1), (LAGGING + 1, 1), (2, 1)]
    if repeats_keys:
        values += [(1, 1), (LAGGING, 2), (1, 2)]
    orders = site.client(wtimeoutMS=200)[site.name].orders
    site.servers.lag()
    # mongos goes on after each write concern error, and its reply is lost.
    site.proxy.arm(command="update", on_hit=site.servers.roll_back)
    with suppress(BulkWriteError):  # on a busy machine, the resend's write concern times out too
        await done(orders.bulk_write(assignments(values)))
    assert site.proxy.hits == 1
    assert site.values() == dict(values)


STRADDLING = {
    "$inc": ({"$inc": {"n": 1}}, {"$inc": {"n": 1}}, {"n": 2}),
    "partial $set": ({"$set": {"n": 1, "m": 1}}, {"$set": {"n": 2}}, {"n": 2, "m": 1}),
    "$setOnInsert": ({"$setOnInsert": {"n": 1}}, {"$setOnInsert": {"n": 2}}, None),
}


@through_mongos
@pytest.mark.parametrize(("first", "last", "expected"), STRADDLING.values(), ids=STRADDLING)
async def test_send_that_straddles_a_rollback_is_completed_or_raises(
    site, lagging_cluster, first, last, expected
):
    updates = [(LAGGING, first), (1, {"$set": {"n": 1}}), (LAGGING, last)]
    requests = [UpdateOne({"_id": key}, update, upsert=True) for key, update in updates]
    orders = site.client(wtimeoutMS=1_000)[site.name].orders
    other_shard = lagging_cluster.shard_admins["a"]
    running = {"ns": orders.full_name, "op": "update"}
    outcome = nullcontext() if expected else pytest.raises(AutoReconnect, match="may not be safe")
    site.servers.lag()
    site.proxy.arm(command="update")
    # While mongos waits for the second statement, the first is rolled back.
    with (
        hold_updates(other_shard, orders.full_name) as release,
        site.when(
            lambda: other_shard.admin.command("currentOp", **running)["inprog"],
            lambda: (site.servers.roll_back(), release()),
        ) as rollback,
        outcome,
    ):
        await done(orders.bulk_write(requests))
    assert (rollback.result()[0], site.proxy.hits) == (True, 1)
    assert site.db.orders.find_one(LAGGING, {"_id": 0}) == (expected or {"n": 2})


@pytest.mark.parametrize("third", [LAGGING + 2, LAGGING], ids=["another key", "the same key"])
async def test_no_op_on_a_doomed_primary_takes_effect_on_its_successor(site, third):
    values = [(LAGGING, 1), (LAGGING + 1, 1)]
    site.db.orders.insert_many([{"_id": key, "n": 0} for key, _ in values])
    orders = site.client(socketTimeoutMS=500)[site.name].orders
    site.servers.lag()
    site.db.orders.bulk_write(assignments(values))  # an earlier delivery, which has timed out
    requests = assignments(values) + assignments([(third, 1)], field="m")
    # Through mongos, a retry only looks for the first send for as long as that is running.
    with site.rollback_when(lambda: site.log.sends("update") + site.log.sends("aggregate") >= 3):
        await done(orders.bulk_write(requests))
    assert site.values().items() >= set(values)
    assert site.db.orders.count_documents({"m": 1}) == 1


SINGLE_WRITES = {
    "insert_one": lambda orders: orders.insert_one({"_id": LAGGING, "n": 1}),
    "update_one": lambda orders: orders.update_one(
        {"_id": LAGGING, "n": {"$lt": 1}}, {"$set": {"n": 1}}, upsert=True
    ),
    "find_one_and_update": lambda orders: orders.find_one_and_update(
        {"_id": LAGGING, "n": {"$lt": 1}}, {"$set": {"n": 1}}, upsert=True
    ),
}


@on_replica_set
async def test_duplicate_that_is_rolled_back_does_not_reject_an_insert(site):
    orders = site.client(socketTimeoutMS=500)[site.name].orders
    site.servers.lag()
    site.db.orders.insert_one({"_id": LAGGING, "n": 1})
    with (
        site.rollback_when(lambda: site.log.sends("insert") >= 2),
        suppress(DuplicateKeyError),
    ):
        await done(orders.insert_one({"_id": LAGGING, "n": 1}))
    assert site.values() == {LAGGING: 1}


@pytest.mark.parametrize("write", SINGLE_WRITES.values(), ids=SINGLE_WRITES)
async def test_rejection_is_raised_only_with_its_write_concern(site, write):
    with site.servers.lagging():
        site.db.orders.insert_one({"_id": LAGGING, "n": 1})
        with pytest.raises(WriteConcernError):
            await done(write(site.client(wtimeoutMS=50)[site.name].orders))
    with pytest.raises(DuplicateKeyError):
        await done(write(site.client()[site.name].orders))
