"""The saferetry clients are drop-in replacements for PyMongo's."""

from __future__ import annotations

import copy
import inspect
import os
import pickle
from collections.abc import Callable
from typing import Any
from unittest import mock

import pymongo
import pytest
from pymongo.collection import Collection
from pymongo.errors import AutoReconnect, CursorNotFound, InvalidOperation

import saferetry
from saferetry import Settings, events
from tests.support import Mongod
from tests.support.driving import Api, api, done, short_heartbeats
from tests.support.store import Store, retry_in_caller, short_backoff, store

__all__ = ["api", "short_backoff", "short_heartbeats", "store"]

pytestmark = pytest.mark.both_runners

UNREACHABLE_URI = "mongodb://127.0.0.1:1/shop"


async def test_subclass_can_override_database_lookup(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    client_class = saferetry.AsyncMongoClient if store.api.is_async else saferetry.MongoClient

    class OneTenant(client_class):
        def __getitem__(self, name: str) -> Any:
            return super().__getitem__("tenant_" + name)

    monkeypatch.setattr(saferetry, client_class.__name__, OneTenant)
    store.lose_replies("insert", "update")
    orders = store.client()["shop"][store.name]
    await done(orders.insert_one({"_id": 1, "n": 0}))
    await done(orders.update_one({"_id": 1}, {"$inc": {"n": 1}}))
    assert store.admin.tenant_shop[store.name].find_one() == {"_id": 1, "n": 1}
    assert store.values() == [0, 0, 0]


async def test_patched_collection_method_is_called(store: Store) -> None:
    orders = store.orders()
    with mock.patch.object(type(orders), "insert_one", return_value="patched") as patched:
        assert await done(orders.insert_one({})) == "patched"
    assert (patched.call_count, store.log.names()) == (1, [])


@pytest.mark.parametrize("clone", [copy.copy, copy.deepcopy, pickle.dumps])
async def test_copying_and_pickling_behave_as_in_pymongo(
    api: Api, clone: Callable[[Any], Any]
) -> None:
    outcomes: list[Any] = []
    for client in (api.plain_client(UNREACHABLE_URI), api.client(UNREACHABLE_URI)):
        for original in (client, client.shop.orders.find()):
            try:
                duplicate = clone(original)
            except TypeError, AttributeError, pickle.PicklingError:
                outcomes.append("refused")  # the type depends on the first unpicklable attribute
            else:
                outcomes.append(type(duplicate).__name__)
                if original is client:
                    await done(duplicate.close())
    assert outcomes[:2] == outcomes[2:]


def test_client_and_collection_have_pymongo_types() -> None:
    client: pymongo.MongoClient[dict[str, Any]] = saferetry.MongoClient[dict[str, Any]](
        UNREACHABLE_URI, connect=False
    )
    orders: Collection[dict[str, Any]] = client.shop.orders
    assert orders.database.client is client
    client.close()


async def test_context_manager_closes_the_client(store: Store) -> None:
    client = store.client()
    if store.api.is_async:
        async with client:
            await client.admin.command("ping")
    else:
        with client:
            client.admin.command("ping")
    with pytest.raises(InvalidOperation, match="after close"):
        await done(client.shop.orders.insert_one({}))


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning", "ignore:.*fork:UserWarning")
def test_client_is_usable_after_fork(mongod: Mongod) -> None:
    with saferetry.MongoClient[dict[str, Any]](mongod.uri) as client:
        orders = client.forks.orders
        orders.insert_one({})
        children = []
        for _ in range(3):
            child = os.fork()
            if not child:
                status = 1
                try:
                    for _ in range(5):
                        orders.insert_one({})
                    status = 0
                finally:
                    os._exit(status)
            children.append(child)
        assert [os.waitpid(child, 0)[1] for child in children] == [0, 0, 0]
        assert orders.count_documents({}) == 16


async def test_cursor_dropped_by_the_server_raises_cursor_not_found(store: Store) -> None:
    seen = []
    with store.fail("getMore", times=1, errorCode=43), pytest.raises(CursorNotFound):
        cursor = store.orders().find(batch_size=2)
        while True:
            seen.append((await done(cursor.next()))["_id"])
    assert seen == [0, 1]


async def test_driver_resumes_a_change_stream_after_a_lost_reply(
    store: Store,
) -> None:
    stream = await done(store.orders().watch(max_await_time_ms=100))
    for number in range(3, 6):
        store.direct.insert_one({"_id": number})
    store.proxy.arm(command="getMore")
    assert [(await done(stream.next()))["documentKey"]["_id"] for _ in range(3)] == [3, 4, 5]
    assert store.log.sends("aggregate") == 2
    await done(stream.close())


async def test_successful_operations_take_no_further_round_trip(store: Store) -> None:
    orders = store.orders()
    await done(orders.insert_one({}))
    await done(orders.update_one({"_id": 1}, {"$inc": {"n": 1}}))
    await done(orders.update_many({}, {"$inc": {"n": 1}}))
    await done(orders.bulk_write([pymongo.DeleteOne({"_id": 1}), pymongo.DeleteOne({"_id": 2})]))
    await done(orders.find_one())
    assert store.log.names() == ["insert", "update", "update", "delete", "find"]


async def test_disabled_setting_restores_pymongo_behaviour(store: Store) -> None:
    client = store.api.client(store.proxy.uri(), store.log, saferetry=Settings(disabled=True))
    orders = client.shop[store.name]
    for write, sends in (
        (lambda: orders.update_one({"_id": 1}, {"$inc": {"n": 1}}), 4),
        (lambda: orders.update_many({}, {"$inc": {"n": 1}}), 2),
    ):
        store.log.clear()
        store.proxy.arm(store.name.encode(), times=sends - 1)
        assert set(await retry_in_caller(write, Exception)) == {"AutoReconnect"}
        assert [command.get("maxTimeMS") for command in store.log.commands()] == [None] * sends


async def test_client_emits_events_for_retries_and_refusals(store: Store) -> None:
    seen: list[events.Event] = []
    stop = events.listen(seen.append)
    try:
        store.lose_replies("insert", "update", times=2)
        orders = store.orders()
        await done(orders.insert_one({}))
        await retry_in_caller(lambda: orders.update_many({}, {"$inc": {"n": 1}}), Exception, 2)
    finally:
        stop()
    assert [(event.kind, event.handler, event.error) for event in seen] == [
        ("resent", "insert", AutoReconnect.__name__),
        ("gave_up", "update", AutoReconnect.__name__),
        ("refused", "update", "RetryRefusedError"),
    ]


@pytest.mark.parametrize("name", ["MongoClient", "AsyncMongoClient"])
@pytest.mark.parametrize("part", [lambda cls: cls, lambda cls: cls.__init__], ids=["class", "init"])
async def test_library_that_reads_the_signature_passes_pymongos_options(name, part) -> None:
    client_class = getattr(saferetry, name)
    accepted = inspect.signature(part(client_class)).parameters
    expected = inspect.signature(part(getattr(pymongo, name))).parameters
    assert list(expected) == [each for each in accepted if each not in ("args", "saferetry")]

    options = {"host": "127.0.0.1", "port": 1, "tz_aware": True, "expire_after": 60}
    client = client_class(connect=False, **{key: options[key] for key in options.keys() & accepted})
    assert list(client.topology_description.server_descriptions()) == [("127.0.0.1", 1)]
    assert client.codec_options.tz_aware
    await done(client.close())
