"""Which errors lead to the same write again, which leave, and what is left as the driver has it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import pymongo
import pytest
from pymongo import InsertOne, WriteConcern
from pymongo.errors import (
    AutoReconnect,
    ConnectionFailure,
    OperationFailure,
    PyMongoError,
    WTimeoutError,
)

from tests.client.conftest import Store, until_done
from tests.support import Mongod, Proxy, Strike, eventually
from tests.support.driving import Api, done

INCREMENT = {"$inc": {"n": 1}}
PASSING = [6, 89, 91, 189, 262, 9001, 10107, 11600, 11602, 13435, 13436]
OVERLOADED = ["RetryableError", "RetryableWriteError", "SystemOverloadedError"]
FINAL = {
    13: "not allowed",
    112: "write conflict",
    11601: "interrupted",
    16500: "R17 throttled",
    301: "R62 Cosmos DB",
}


@pytest.mark.parametrize("code", PASSING)
async def test_an_error_that_passes_is_waited_out(store: Store, code: int) -> None:
    orders = store.orders()
    with store.fail("update", "find", times=3, errorCode=code):  # the driver alone sends twice
        await done(orders.update_one({"_id": 1}, INCREMENT))
    with store.fail("update", "find", times=3, errorCode=code):
        assert (await done(orders.find_one({"_id": 1})))["n"] == 1
    assert store.values() == [0, 1, 0]


@pytest.mark.parametrize("code", FINAL, ids=FINAL.values())
async def test_an_error_that_does_not_pass_leaves_after_one_send(store: Store, code: int) -> None:
    orders = store.orders()
    calls: tuple[Callable[[], Any], ...] = (
        lambda: orders.insert_many([{}]),
        lambda: orders.update_one({}, INCREMENT),
        orders.find_one,
    )
    for call in calls:
        with (
            store.fail("insert", "update", "find", errorCode=code),
            pytest.raises(OperationFailure) as caught,
        ):
            await done(call())
        assert caught.value.code == code
    assert store.log.names() == ["insert", "update", "find"]
    assert store.values() == [0, 0, 0]


async def test_R21_a_write_that_never_got_through_ends_with_an_error(store: Store) -> None:
    with store.fail("insert", errorCode=10107), pytest.raises(AutoReconnect):
        await done(store.orders(retry_ms=100, socketTimeoutMS=100).insert_one({}))
    assert store.values() == [0, 0, 0]


async def test_R76_a_majority_that_does_not_confirm_in_time_is_an_error_and_no_second_write(
    store: Store,
) -> None:
    late = {
        "code": 64,
        "errmsg": "waiting for replication timed out",
        "errInfo": {"wtimeout": True},
    }
    with store.fail("update", times=1, writeConcernError=late), pytest.raises(WTimeoutError):
        await done(store.orders().update_one({"_id": 1}, INCREMENT))
    assert (store.log.sends("update"), store.values()) == (1, [0, 1, 0])


async def test_a_server_that_is_overloaded_is_asked_as_often_as_the_driver_asks(
    store: Store,
) -> None:
    sends = []
    for orders in (store.plain_orders(), store.orders()):
        for call in (partial(orders.insert_one, {}), orders.find_one):
            store.log.clear()
            with (
                store.fail("insert", "find", errorCode=262, errorLabels=OVERLOADED),
                pytest.raises(OperationFailure),
            ):
                await done(call())
            sends.append(store.log.names())
    assert sends[:2] == sends[2:]


@pytest.mark.parametrize("refusals", [1, 3, None])
async def test_a_login_refused_after_a_lost_reply_says_nothing_about_the_write(
    store: Store, login: dict[str, str], refusals: int | None
) -> None:
    orders = store.orders(**login, retry_ms=300, socketTimeoutMS=100 if refusals is None else 5_000)
    await done(orders.find_one())
    with ExitStack() as stack:

        def refuse() -> None:
            stack.enter_context(
                store.fail("saslStart", "saslContinue", times=refusals, errorCode=18)
            )

        replies = iter([Strike("close", on_hit=refuse)])
        store.proxy.follow(
            lambda command, _frame: next(replies, None) if command == "update" else None
        )
        if refusals:
            await done(orders.update_one({"_id": 1}, INCREMENT))
        else:
            with pytest.raises(
                AutoReconnect
            ) as caught:  # not the refusal: a loop would take it for "not applied"
                await done(orders.update_one({"_id": 1}, INCREMENT))
            assert "took effect once or not at all" in caught.value.__notes__[0]
    assert store.values() == [0, 1, 0]


async def test_a_full_pool_is_an_error_after_the_time_that_the_user_gave(store: Store) -> None:
    orders = store.orders(maxPoolSize=1, waitQueueTimeoutMS=50)
    ends: list[str] = []

    async def work(number: int) -> None:
        if number:
            while not store.running():
                await store.pause(0.01)
            ends.extend(await until_done(lambda: orders.insert_one({}), attempts=1))
        else:
            await done(orders.find_one({"$where": "sleep(500) || true"}))

    await store.api.at_once(work, 2)
    assert ends == ["WaitQueueTimeoutError"]


async def test_a_standalone_server_gets_each_write_once(
    store: Store, standalone: Mongod, proxy: Callable[..., Proxy]
) -> None:
    network = proxy(command="insert", times=1, target_port=standalone.port)
    client = store.api.client(network.uri(), store.log)
    assert await until_done(lambda: client.shop[store.name].insert_one({}), attempts=1) == [
        "AutoReconnect"
    ]
    assert await done(client.shop[store.name].count_documents({})) == 1


async def test_a_refused_login_is_waited_out_only_after_one_that_worked(
    store: Store, login: dict[str, str]
) -> None:
    orders = store.orders(**login, maxIdleTimeMS=1)  # each call logs in anew
    for errors in (["OperationFailure"], []):  # at first it is a wrong password
        with store.fail("saslStart", "saslContinue", times=1, errorCode=18):
            assert await until_done(lambda: orders.insert_one({}), attempts=1) == errors
        await done(orders.find_one())
        await store.pause(0.01)
    assert store.log.sends("insert") == 1


@pytest.mark.parametrize("lost", [1, 2, 4])
async def test_the_network_error_leaves_when_the_client_is_closed_during_the_retries(
    store: Store, lost: int
) -> None:
    client = store.client()
    orders = client.shop[store.name]
    await done(orders.find_one())
    loop = asyncio.get_running_loop()
    hits = iter(range(1, 100))

    def close() -> None:
        if next(hits) == lost:
            if store.api.is_async:
                asyncio.run_coroutine_threadsafe(client.close(), loop).result()
            else:
                client.close()

    store.proxy.follow(
        lambda command, _frame: Strike("close", on_hit=close) if command == "update" else None
    )
    with pytest.raises(AutoReconnect) as caught:
        await done(orders.update_one({"_id": 1}, INCREMENT))
    assert "took effect once or not at all" in caught.value.__notes__[0]
    assert store.values() == [0, 1, 0]


async def in_session(
    collection: Any, call: Callable[[Any], Any], *, transaction: bool = False
) -> None:
    """Make a call with a session of the user's."""
    session = collection.database.client.start_session()
    try:
        if transaction:
            await done(session.start_transaction())
        await done(call(session))
    finally:
        await done(session.end_session())


LEFT_ALONE: dict[str, tuple[Callable[[Any], Any], dict[str, Any]]] = {
    "R23 w:0": (lambda c: c.with_options(write_concern=WriteConcern(0)).insert_one({"_id": 1}), {}),
    "a session of the user's": (
        lambda c: in_session(c, lambda session: c.insert_one({}, session=session)),
        {},
    ),
    "a transaction": (
        lambda c: in_session(
            c, lambda session: c.insert_one({}, session=session), transaction=True
        ),
        {},
    ),
    "db.command": (lambda c: c.database.command("count", c.name), {}),
    "$out": (lambda c: c.aggregate([{"$out": c.name + "_copy"}]), {}),
    "create_index": (lambda c: c.create_index("n"), {}),
    "R62 retryWrites=false": (lambda c: c.insert_one({}), {"retryWrites": False}),
    "a bulk with retryWrites=false": (
        lambda c: c.bulk_write([InsertOne({})]),
        {"retryWrites": False},
    ),
    "retryReads=false": (lambda c: c.find_one(), {"retryReads": False}),
}


@pytest.mark.parametrize(("call", "options"), LEFT_ALONE.values(), ids=LEFT_ALONE)
async def test_the_driver_alone_has(
    store: Store, call: Callable[[Any], Any], options: dict[str, Any]
) -> None:
    store.proxy.follow(lambda _command, _frame: Strike("close"))
    ends: list[Any] = []
    for orders in (store.plain_orders(**options), store.orders(**options)):
        store.log.clear()
        try:
            await done(call(orders))
        except PyMongoError as exc:
            ends.append(type(exc))
        ends.append(
            [
                (name, "txnNumber" in command)
                for name, command in zip(store.log.names(), store.log.commands(), strict=True)
            ]
        )
    assert ends[: len(ends) // 2] == ends[len(ends) // 2 :]


@pytest.mark.parametrize("way", ["pymongo.timeout", "timeoutMS"])
async def test_the_callers_time_is_kept(store: Store, way: str) -> None:
    orders = store.orders(**({"timeoutMS": 500} if way == "timeoutMS" else {}))
    await done(orders.find_one())
    store.proxy.arm(mode="silent")
    began = time.monotonic()
    with (
        pytest.raises(PyMongoError) as caught,
        pymongo.timeout(0.5 if way == "pymongo.timeout" else None),
    ):
        await done(orders.insert_one({}))
    assert caught.value.timeout
    assert time.monotonic() - began < 3  # of 20


@pytest.mark.parametrize("sends", [1, 3])
async def test_the_session_of_an_interrupted_write_is_not_used_again(
    store: Store, sends: int
) -> None:
    orders = store.orders()
    strikes = iter([Strike("close")] * (sends - 1) + [Strike("drop_reply", on_hit=store.interrupt)])
    store.proxy.follow(lambda command, _frame: next(strikes, None) if command == "update" else None)

    await store.interrupted(lambda: orders.update_one({"_id": 1}, INCREMENT))
    await done(orders.update_one({"_id": 1}, INCREMENT))
    sessions = [command["lsid"]["id"] for command in store.log.commands("update")]
    assert sessions[-1] not in sessions[:-1]
    assert store.values() == [0, 2, 0]


async def test_R53_R55_an_unknown_commit_is_the_users_to_repeat(store: Store) -> None:
    orders = store.orders()
    session = orders.database.client.start_session()
    await done(session.start_transaction())
    await done(orders.update_one({"_id": 1}, INCREMENT, session=session))
    store.lose("commitTransaction", times=2)
    with pytest.raises(ConnectionFailure) as caught:
        await done(session.commit_transaction())
    assert caught.value.has_error_label("UnknownTransactionCommitResult")
    await done(session.commit_transaction())
    await done(session.end_session())
    assert store.values() == [0, 1, 0]
    assert not any("maxTimeMS" in command for command in store.log.commands())


async def test_a_connection_from_before_the_replica_set_was_initiated_is_replaced(api: Api) -> None:
    """PyMongo takes such a server for a member whose connections know no sessions."""
    with Mongod(initiate=False) as mongod, mongod.direct() as admin:
        client = api.client(f"mongodb://127.0.0.1:{mongod.port}/?directConnection=true")
        await done(client.admin.command("ping"))
        members = [{"_id": 0, "host": f"127.0.0.1:{mongod.port}"}]
        admin.admin.command("replSetInitiate", {"_id": "rs0", "members": members})
        eventually(lambda: admin.admin.command("hello")["isWritablePrimary"])
        await done(client.shop.c.insert_one({}))
        await done(client.close())


async def test_a_timeout_of_0_lifts_the_clients_own(store: Store) -> None:
    orders = store.orders(timeoutMS=200)
    await done(orders.find_one())
    store.proxy.arm(command="update", mode="delay_reply", delay=0.4)
    with pymongo.timeout(0):
        await done(orders.update_one({"_id": 1}, {"$inc": {"n": 1}}))
    assert (store.proxy.hits, store.log.sends("update")) == (1, 1)
