"""Which resent statements can be evaluated again, and what a late first send can still do."""

import datetime as dt
import threading
from functools import partial

import pytest
from bson import Decimal128, Int64, Regex
from bson.codec_options import DEFAULT_CODEC_OPTIONS
from pymongo import ReplaceOne, UpdateOne
from pymongo.collation import Collation
from pymongo.errors import AutoReconnect

from saferetry import App
from saferetry._client.driver.bulk import Namespace, WriteOperation
from saferetry._client.driver.resend import Resend
from saferetry._client.retry.resend import no_ops
from saferetry._client.retry.resend.document_keys import group_by, key_of
from tests.support import PATIENCE, Fault, eventually
from tests.support.driving import done

SET = {"$set": {"n": 1}}


def key(query, update=SET, **options):
    statement = {"q": query, "u": update, **options}
    return key_of(WriteOperation("update", Namespace("d", "c"), statement), DEFAULT_CODEC_OPTIONS)


@pytest.mark.parametrize(
    ("query", "update", "expected"),
    [
        ({"k": 1, "at": {"$lt": 5}, "t": {"$eq": 2}}, SET, {"k": 1, "t": 2}),
        ({"k": {"$in": [1]}, "r": Regex("a"), "$or": [{"a": 1}]}, SET, {}),
        ({"k": 1, "state": "new"}, {"$set": {"k": 1, "state": "done"}}, {"k": 1}),
        ({"k": 1}, {"$inc": {"k": 1}}, {}),
        ({"k": 1}, {"$rename": {"old": "k"}}, {}),
        ({"k": 1}, {"$setOnInsert": {"k": 2}}, {"k": 1}),
        ({"meta.id": 1}, {"$set": {"meta.name": "a"}}, {"meta.id": 1}),
        ({"meta.id": 1}, {"$set": {"meta": {"id": 1}}}, {"meta.id": 1}),
        ({"meta.id": 1}, {"$set": {"meta": {"id": 2}}}, {}),
        ({"lines.sku": 1}, {"$set": {"lines.$.sku": 2}}, {}),
        ({"_id": 1, "k": 1, "t": 1}, {"k": 1}, {"_id": 1, "k": 1}),
        ({"k": 1}, [SET], {"k": 1}),
        ({"_id": 1, "k": 1}, [{"$replaceWith": {"k": 2}}], {"_id": 1}),
    ],
)
def test_key_has_the_equalities_that_the_update_keeps(query, update, expected):
    assert key(query, update) == expected


def test_statement_with_a_collation_has_no_key():
    assert key({"k": "a"}, collation={"locale": "en", "strength": 2}) == {}


def test_values_are_grouped_as_the_server_compares_them():
    noon = dt.datetime(2026, 1, 1, 12, tzinfo=dt.UTC)
    same_time = noon.astimezone(dt.timezone(dt.timedelta(hours=2))).replace(microsecond=9)
    values = [1, 1.0, Int64(1), Decimal128("1.0"), True, "1", {"a": 1}, {"a": 1.0}, noon, same_time]
    keys = {index: key({"k": value}) for index, value in enumerate(values)}
    assert group_by(keys, ["k"]) == [[0, 1, 2, 3], [4], [5], [6, 7], [8, 9]]


async def test_bulk_write_to_different_ids_is_resent_without_a_probe(store):
    requests = [UpdateOne({"_id": number}, {"$set": {"n": number}}) for number in range(3)]
    store.lose_replies("update")
    await done(store.orders().bulk_write(requests))
    assert store.log.sends("update") == 4
    assert store.values() == [0, 1, 2]


@pytest.mark.parametrize("field", ["_id", "aliases"])
async def test_different_filters_for_one_document_keep_their_order(store, field):
    store.direct.drop()
    store.direct.database.create_collection(store.name, collation=Collation("en", strength=2))
    store.direct.insert_one({"_id": "ann", "aliases": ["ann", "bo"], "n": 0})
    second = "ANN" if field == "_id" else "bo"
    requests = [UpdateOne({field: "ann"}, {"$set": {"n": 0}}), UpdateOne({field: second}, SET)]
    store.lose_replies("update")
    await done(store.orders().bulk_write(requests))
    assert store.values() == [1]


@pytest.mark.parametrize(("writer", "expected"), [("PyMongo", 0), ("client", 0), ("handler", 1)])
async def test_late_copy_of_a_no_op_undoes_a_later_write_except_in_a_handler(
    store, database_name, writer, expected
):
    """The manual states this limit, which the client shares with PyMongo."""
    open_orders = store.plain_orders if writer == "PyMongo" else store.orders
    orders = open_orders(socketTimeoutMS=1_000)
    may_arrive = threading.Event()
    faults = iter([Fault("delay", on_hit=lambda: may_arrive.wait(PATIENCE))])

    async def assign(n):
        await done(orders.update_one({"_id": 0}, {"$set": {"n": n}}))

    def updates_received():
        return store.admin.admin.command("serverStatus")["metrics"]["commands"]["update"]["total"]

    if writer == "handler":
        app = App(store.app_name, orders.database.client, database=database_name)
        assign = app.once(key="n")(store.api.function(assign))
    store.proxy.follow(lambda name, _frame: next(faults, None) if name == "update" else None)
    await done(assign(0))
    await done(assign(1))
    before = updates_received()
    may_arrive.set()
    eventually(lambda: updates_received() > before and not store.running())
    eventually(lambda: store.values()[0] == expected)


def gap_then_increment():
    """Return a write that matches nothing, and one after which it would."""
    return [ReplaceOne({"n": 1}, {"n": 9}), UpdateOne({"_id": 0}, {"$inc": {"n": 1}})]


async def test_bulk_write_is_not_resent_if_its_no_ops_might_split_the_batch(store, monkeypatch):
    monkeypatch.setattr(no_ops, "_COMMAND_OVERHEAD", 48_000_000)
    store.proxy.arm(command="update")
    with pytest.raises(AutoReconnect, match="use smaller bulk writes"):
        await done(store.orders().bulk_write(gap_then_increment()))
    assert store.values() == [1, 0, 0]


async def test_bulk_write_is_not_resent_if_the_server_does_not_list_what_it_has_applied(
    store, monkeypatch
):
    probe = Resend.probe

    def probe_older_server(*args, **kwargs):
        reply = yield from probe(*args, **kwargs)
        reply.pop("retriedStmtIds", None)
        return reply

    monkeypatch.setattr(Resend, "probe", probe_older_server)
    as_through_mongos = partial(no_ops._probe_with_no_ops, first_id=0)
    monkeypatch.setattr(no_ops, "_probe_with_unknown_operator", as_through_mongos)
    store.proxy.arm(command="update")
    with pytest.raises(AutoReconnect, match="did not tell which operations"):
        await done(store.orders().bulk_write(gap_then_increment()))
    assert store.values() == [1, 0, 0]
