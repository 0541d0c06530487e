"""When mongos itself repeats a piece of a bulk write, a wrong order is never acknowledged."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from functools import partial

import pymongo
import pytest
from pymongo import DeleteOne, ReplaceOne, UpdateOne
from pymongo.errors import PyMongoError

from saferetry._base.error_codes import Code, classify
from tests.support import eventually
from tests.support.driving import done
from tests.support.failpoints import fail_command, hold_updates, times_fired
from tests.support.service import sync_only
from tests.support.store import short_backoff

__all__ = ["short_backoff"]

pytestmark = pytest.mark.slow  # keeps a sharded cluster busy, or waits for it

REORDERED = "may have taken effect.*overwritten a later one"
ON_A, ALSO_ON_A, ON_B = 1, 2, 101


@pytest.fixture(autouse=True)
def _prices(service, shard):
    shard("c")
    prices = [{"_id": k, "k": k, "n": 5} for k in (ON_A, ALSO_ON_A, ON_B)]
    service.plain_db.c.insert_many(prices)
    service.plain_db.unsharded.insert_many(prices)


@pytest.fixture
def failover(cluster, service):
    """A context manager in which mongos repeats one command on shard "a", as after a failover.

    With the error of a stepdown, it would first wait ten seconds for news of the shard's primary.
    The appName keeps the servers' own updates, such as of their sessions, from using up the fault.
    """

    @contextmanager
    def fail_after_writing():
        shard = cluster.shard_admins["a"]
        fired_before = times_fired(shard)
        with fail_command(
            shard,
            app_name=service.app.name,
            commands=["update", "bulkWrite"],
            times=1,
            failInternalCommands=True,
            writeConcernError={"code": 262, "errmsg": "ExceededTimeLimit"},
        ):
            yield
        assert times_fired(shard) == fired_before + 1

    return fail_after_writing


def set_to(k, n, **options):
    return UpdateOne({"k": k}, {"$set": {"n": n}}, upsert=True, **options)


def prices(service, name="c"):
    return [each["n"] for each in service.plain_db[name].find().sort("k")]


def test_mongos_reorders_the_operations_of_plain_pymongo(service, cluster, login, failover):
    uri = cluster.uri(router=0)
    with pymongo.MongoClient(uri, appName=service.app.name, **login) as client, failover():
        client[service.db.name].c.bulk_write([set_to(ON_A, 5), set_to(ON_A, 7)])
    assert prices(service) == [5, 5, 5]


@pytest.mark.parametrize("name", ["c", "unsharded"])
@pytest.mark.parametrize("reply", ["received", "lost", "received under a timeout"])
async def test_overwritten_value_is_not_acknowledged(service, failover, name, reply):
    requests = [set_to(ON_B, 6), set_to(ON_A, 5), ReplaceOne({"k": ON_A}, {"k": ON_A, "n": 7})]
    if reply == "lost":
        service.proxy.arm(b"txnNumber", times=1)
    timeout = pymongo.timeout(600) if "timeout" in reply else nullcontext()
    with failover(), timeout, pytest.raises(PyMongoError, match=REORDERED) as raised:
        await done(service.db[name].bulk_write(requests))
    assert classify(raised.value).may_pass  # so no message is blamed
    assert prices(service, name) == [5, 5, 6]

    await done(service.db[name].bulk_write(requests))
    assert prices(service, name) == [7, 5, 6]


async def test_condition_that_a_later_operation_has_met_is_not_acknowledged(service, failover):
    requests = [
        UpdateOne({"k": ON_A, "n": 6}, {"$inc": {"n": 100}}),
        UpdateOne({"k": ON_A}, {"$inc": {"n": 1}}),
    ]
    with failover(), pytest.raises(PyMongoError, match=REORDERED):
        await done(service.db.c.bulk_write(requests))
    assert prices(service) == [106, 5, 5]


@pytest.mark.parametrize(
    ("name", "other_filter"),
    [("c", {"k": ON_A, "_id": ON_A}), ("c", {"k": {"$in": [ON_A]}}), ("unsharded", {"_id": ON_A})],
)
async def test_different_filters_for_one_document_are_no_exception(
    service, failover, name, other_filter
):
    requests = [set_to(ON_A, 5), UpdateOne(other_filter, {"$set": {"n": 7}})]
    with failover(), pytest.raises(PyMongoError, match=REORDERED):
        await done(service.db[name].bulk_write(requests))
    assert prices(service, name) == [5, 5, 5]


async def test_lost_reply_does_not_hide_a_value_before_an_update_of_other_fields(service, failover):
    requests = [set_to(ON_A, 5), set_to(ON_A, 7), UpdateOne({"k": ON_A}, {"$set": {"other": 1}})]
    service.proxy.arm(b"txnNumber")
    with failover(), pytest.raises(PyMongoError, match=REORDERED):
        await done(service.db.c.bulk_write(requests))
    assert prices(service) == [5, 5, 5]


@pytest.mark.parametrize(
    "later", [{"$inc": {"a.n": -1}}, {"$set": {"a": {"n": 6}}}, [{"$set": {"a.n": 6}}]]
)
async def test_value_that_the_write_itself_has_restored_is_no_evidence(service, later):
    updates = [{"$set": {"a.n": 6}}, {"$set": {"a.n": 7}}, later]
    service.proxy.arm(b"txnNumber")
    await done(service.db.c.bulk_write([UpdateOne({"k": ON_A}, each) for each in updates]))
    assert (service.plain_db.c.find_one(ON_A)["a"], service.proxy.hits) == ({"n": 6}, 1)


@pytest.mark.parametrize("reply", ["received", "lost"])
@pytest.mark.parametrize("no_op", ["update", "delete"])
async def test_document_that_is_wrongly_present_or_absent_is_not_acknowledged(
    service, failover, reply, no_op
):
    name = service.db.c.full_name
    requests = {
        "update": [set_to(ON_A, 5, namespace=name), DeleteOne({"k": ON_A}, namespace=name)],
        "delete": [DeleteOne({"k": 3}, namespace=name), set_to(3, 7, namespace=name)],
    }[no_op]
    if service.plain_db.client.server_info()["versionArray"][0] < 8:
        with pytest.raises(PyMongoError, match=r"requires MongoDB server version 8\.0"):
            await done(service.client.bulk_write(requests))
        return
    if reply == "lost":
        service.proxy.arm(b"txnNumber", times=1)
    with failover(), pytest.raises(PyMongoError, match=REORDERED):
        await done(service.client.bulk_write(requests))
    assert prices(service) == [5, 5, 5]


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ([(ON_A, 5), (ALSO_ON_A, 7)], [5, 7, 5]),
        ([(ON_A, 6), (ON_A, 7), (ON_A, 7)], [7, 5, 5]),
    ],
    ids=["different documents", "no-op comes last"],
)
async def test_harmless_repetition_costs_no_command(service, failover, values, expected):
    with failover():
        await done(service.db.c.bulk_write([set_to(k, n) for k, n in values]))
    assert (prices(service), service.log.sends("update")) == (expected, 1)


async def test_condition_that_is_missed_again_is_harmless(service, failover):
    requests = [UpdateOne({"k": ON_A, "n": 0}, {"$inc": {"n": 100}}), set_to(ON_A, 7)]
    with failover():
        result = await done(service.db.c.bulk_write(requests))
    assert (prices(service), result.modified_count) == ([7, 5, 5], 1)
    assert service.log.sends("update") == 3  # the write, the probe and the resend


@sync_only
def test_key_that_recurs_in_a_later_piece_is_harmless(service, cluster, failover):
    requests = [set_to(ON_A, 6), set_to(ON_B, 6), set_to(ON_A, 7)]
    shard_b = cluster.shard_admins["b"]
    running = {"ns": service.db.c.full_name, "op": "update"}
    with ThreadPoolExecutor(1) as pool, hold_updates(shard_b, running["ns"]) as release:
        write = pool.submit(service.db.c.bulk_write, requests)
        eventually(lambda: shard_b.admin.command("currentOp", **running)["inprog"])
        with failover():
            release()
            write.result()
    assert prices(service) == [7, 5, 6]
    assert service.log.sends("update") == 3  # the write, the probe and the resend


async def test_value_that_another_client_has_changed_is_no_evidence(service):
    requests = [set_to(ON_A, 6), set_to(ON_A, 7)]
    change = partial(service.plain_db.c.update_one, {"k": ON_A}, {"$set": {"n": 8}})
    service.proxy.arm(b"txnNumber", on_hit=change)
    await done(service.db.c.bulk_write(requests))
    assert (prices(service), service.log.sends("count")) == ([8, 5, 5], 1)


async def test_client_that_may_not_read_is_resent(service, cluster):
    service.proxy.arm(b"txnNumber")
    refused = {"commands": ["count"], "errorCode": Code.UNAUTHORIZED.value}
    with fail_command(cluster.admin, app_name=service.app.name, **refused):
        await done(service.db.c.bulk_write([set_to(ON_A, 6), set_to(ON_A, 7)]))
    assert (prices(service), service.log.sends("count")) == ([7, 5, 5], 1)
