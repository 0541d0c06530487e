"""Which errors are retried, which are raised, and which operations are left to PyMongo."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import pymongo
import pytest
from bson.raw_bson import RawBSONDocument
from pymongo import InsertOne, WriteConcern
from pymongo.errors import (
    AutoReconnect,
    ConnectionFailure,
    OperationFailure,
    PyMongoError,
    WTimeoutError,
)

from tests.support import PATIENCE, Fault, Mongod, Proxy, eventually, hold_updates
from tests.support.clock import DrivenClock
from tests.support.driving import Api, done
from tests.support.store import Store, retry_in_caller

INCREMENT = {"$inc": {"n": 1}}
TRANSIENT_CODES = [6, 89, 91, 189, 262, 9001, 10107, 11600, 11602, 13435, 13436]
OVERLOAD_LABELS = ["RetryableError", "RetryableWriteError", "SystemOverloadedError"]
PERMANENT_CODES = {
    13: "unauthorized",
    112: "write conflict",
    11601: "interrupted",
    16500: "throttled",
    301: "Cosmos DB",
}


@pytest.mark.parametrize("code", TRANSIENT_CODES)
async def test_transient_error_is_retried(store: Store, code: int) -> None:
    orders = store.orders()
    # Fail three times, because PyMongo makes two attempts by itself.
    with store.fail("update", "find", times=3, errorCode=code):
        await done(orders.update_one({"_id": 1}, INCREMENT))
    with store.fail("update", "find", times=3, errorCode=code):
        assert (await done(orders.find_one({"_id": 1})))["n"] == 1
    assert store.values() == [0, 1, 0]


@pytest.mark.parametrize("code", PERMANENT_CODES, ids=PERMANENT_CODES.values())
async def test_permanent_error_is_raised_after_one_attempt(store: Store, code: int) -> None:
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


async def test_write_raises_when_the_retry_budget_is_exhausted(store: Store) -> None:
    with store.fail("insert", errorCode=10107), pytest.raises(AutoReconnect):
        await done(store.orders(retry_ms=100, socketTimeoutMS=100).insert_one({}))
    assert store.values() == [0, 0, 0]


async def test_write_concern_timeout_is_raised_without_a_retry(
    store: Store,
) -> None:
    wtimeout = {
        "code": 64,
        "errmsg": "waiting for replication timed out",
        "errInfo": {"wtimeout": True},
    }
    with store.fail("update", times=1, writeConcernError=wtimeout), pytest.raises(WTimeoutError):
        await done(store.orders().update_one({"_id": 1}, INCREMENT))
    assert (store.log.sends("update"), store.values()) == (1, [0, 1, 0])


async def test_overloaded_server_gets_as_many_attempts_as_with_pymongo(
    store: Store,
) -> None:
    sends = []
    for orders in (store.plain_orders(), store.orders()):
        for call in (partial(orders.insert_one, {}), orders.find_one):
            store.log.clear()
            with (
                store.fail("insert", "find", errorCode=262, errorLabels=OVERLOAD_LABELS),
                pytest.raises(OperationFailure),
            ):
                await done(call())
            sends.append(store.log.names())
    assert sends[:2] == sends[2:]


@pytest.mark.parametrize("auth_failures", [1, 3, None])
async def test_authentication_failure_after_a_lost_reply_does_not_hide_the_unknown_outcome(
    store: Store, login: dict[str, str], auth_failures: int | None
) -> None:
    orders = store.orders(**login, retry_ms=20_000 if auth_failures else 300)
    await done(orders.find_one())
    with ExitStack() as stack:

        def fail_authentication() -> None:
            stack.enter_context(
                store.fail("saslStart", "saslContinue", times=auth_failures, errorCode=18)
            )

        faults = iter([Fault("close", on_hit=fail_authentication)])
        store.proxy.follow(
            lambda command, _frame: next(faults, None) if command == "update" else None
        )
        if auth_failures:
            await done(orders.update_one({"_id": 1}, INCREMENT))
        else:
            # Not the authentication error, which a caller's retry loop would read as "not applied".
            with pytest.raises(AutoReconnect) as caught:
                await done(orders.update_one({"_id": 1}, INCREMENT))
            assert "took effect once or not at all" in caught.value.__notes__[0]
    assert store.values() == [0, 1, 0]


async def test_exhausted_pool_raises_after_the_wait_queue_timeout(store: Store) -> None:
    orders = store.orders(maxPoolSize=1, waitQueueTimeoutMS=50, socketTimeoutMS=None)
    outcomes: list[str] = []

    async def work(number: int) -> None:
        if number:
            while not store.log.sends("update"):
                await store.sleep(0.01)
            outcomes.extend(await retry_in_caller(lambda: orders.insert_one({}), attempts=1))
            release()
        else:
            await done(orders.update_one({"_id": 1}, INCREMENT))

    with hold_updates(store.admin, store.direct.full_name) as release:
        await store.api.run_concurrently(work, 2)
    assert outcomes == ["WaitQueueTimeoutError"]


async def test_write_to_a_standalone_server_is_not_retried(
    store: Store, standalone: Mongod, proxy: Callable[..., Proxy]
) -> None:
    network = proxy(command="insert", times=1, target_port=standalone.port)
    client = store.api.client(network.uri(), store.log)
    error_names = await retry_in_caller(lambda: client.shop[store.name].insert_one({}), attempts=1)
    assert error_names == ["AutoReconnect"]
    assert await done(client.shop[store.name].count_documents({})) == 1


async def test_authentication_failure_is_retried_only_after_a_successful_login(
    store: Store, login: dict[str, str]
) -> None:
    # Connections expire immediately, so each operation authenticates again.
    orders = store.orders(**login, maxIdleTimeMS=1)
    # Before the first successful login, the failure is treated as a wrong password.
    for errors in (["OperationFailure"], []):
        with store.fail("saslStart", "saslContinue", times=1, errorCode=18):
            assert await retry_in_caller(lambda: orders.insert_one({}), attempts=1) == errors
        await done(orders.find_one())
        await store.sleep(0.01)
    assert store.log.sends("insert") == 1


@pytest.mark.parametrize("lost", [1, 2, 4])
async def test_closing_the_client_during_retries_raises_the_network_error(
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
        lambda command, _frame: Fault("close", on_hit=close) if command == "update" else None
    )
    with pytest.raises(AutoReconnect) as caught:
        await done(orders.update_one({"_id": 1}, INCREMENT))
    assert "took effect once or not at all" in caught.value.__notes__[0]
    assert store.values() == [0, 1, 0]


async def in_session(
    collection: Any, call: Callable[[Any], Any], *, transaction: bool = False
) -> None:
    """Run `call` with an explicit session, optionally in a transaction."""
    session = collection.database.client.start_session()
    try:
        if transaction:
            await done(session.start_transaction())
        await done(call(session))
    finally:
        await done(session.end_session())


OUTSIDE_THE_POLICY: dict[str, tuple[Callable[[Any], Any], dict[str, Any]]] = {
    "w:0": (lambda c: c.with_options(write_concern=WriteConcern(0)).insert_one({"_id": 1}), {}),
    "update_many with an explicit session": (
        lambda c: in_session(c, lambda session: c.update_many({}, INCREMENT, session=session)),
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
    "retryWrites=false": (lambda c: c.insert_one({}), {"retryWrites": False}),
    "a bulk with retryWrites=false": (
        lambda c: c.bulk_write([InsertOne({})]),
        {"retryWrites": False},
    ),
    "retryReads=false": (lambda c: c.find_one(), {"retryReads": False}),
}


@pytest.mark.parametrize(("call", "options"), OUTSIDE_THE_POLICY.values(), ids=OUTSIDE_THE_POLICY)
async def test_operation_outside_the_retry_policy_behaves_as_in_pymongo(
    store: Store, call: Callable[[Any], Any], options: dict[str, Any]
) -> None:
    store.proxy.follow(lambda _command, _frame: Fault("close"))
    outcomes: list[Any] = []
    for orders in (store.plain_orders(**options), store.orders(**options)):
        store.log.clear()
        try:
            await done(call(orders))
        except PyMongoError as exc:
            outcomes.append(type(exc))
        outcomes.append(
            [
                (name, "txnNumber" in command)
                for name, command in zip(store.log.names(), store.log.commands(), strict=True)
            ]
        )
    assert outcomes[: len(outcomes) // 2] == outcomes[len(outcomes) // 2 :]


@pytest.mark.deadline_may_pass_first
@pytest.mark.parametrize("source", ["pymongo.timeout", "timeoutMS"])
async def test_client_side_operation_timeout_is_respected(
    store: Store, driven_clock: DrivenClock, source: str
) -> None:
    # Without a socket timeout, nothing else could end the wait.
    orders = store.orders(
        socketTimeoutMS=0, **({"timeoutMS": 500} if source == "timeoutMS" else {})
    )
    with pymongo.timeout(PATIENCE):
        await done(orders.find_one())
    store.proxy.arm(mode="silent")
    with (
        pytest.raises(PyMongoError) as caught,
        pymongo.timeout(0.5 if source == "pymongo.timeout" else None),
    ):
        await done(orders.insert_one({}))
    assert caught.value.timeout
    assert driven_clock.waits == []  # no retry has followed


@pytest.mark.parametrize("sends", [1, 3])
async def test_interrupted_write_keeps_its_session_unless_a_connection_broke(store, sends) -> None:
    orders = store.orders()
    faults = iter([Fault("close")] * (sends - 1) + [Fault("drop_reply", on_hit=store.interrupt)])
    store.proxy.follow(lambda command, _frame: next(faults, None) if command == "update" else None)

    await store.run_until_interrupted(lambda: orders.update_one({"_id": 1}, INCREMENT))
    await done(orders.update_one({"_id": 1}, INCREMENT))
    sessions = [command["lsid"]["id"] for command in store.log.commands("update")]
    assert (sessions[-1] in sessions[:-1]) == (sends == 1)
    assert store.values() == [0, 2, 0]


async def test_unknown_commit_result_is_left_to_the_caller_to_retry(store: Store) -> None:
    orders = store.orders()
    session = orders.database.client.start_session()
    await done(session.start_transaction())
    await done(orders.update_one({"_id": 1}, INCREMENT, session=session))
    store.lose_replies("commitTransaction", times=2)
    with pytest.raises(ConnectionFailure) as caught:
        await done(session.commit_transaction())
    assert caught.value.has_error_label("UnknownTransactionCommitResult")
    await done(session.commit_transaction())
    await done(session.end_session())
    assert store.values() == [0, 1, 0]
    assert not any("maxTimeMS" in command for command in store.log.commands())


@pytest.mark.server
async def test_connection_opened_before_replica_set_initiation_is_replaced(api: Api) -> None:
    """PyMongo sees a replica set member whose pooled connections do not support sessions."""
    with Mongod(initiate=False) as mongod, mongod.direct() as admin:
        client = api.client(f"mongodb://127.0.0.1:{mongod.port}/?directConnection=true")
        await done(client.admin.command("ping"))
        members = [{"_id": 0, "host": f"127.0.0.1:{mongod.port}"}]
        admin.admin.command("replSetInitiate", {"_id": "rs0", "members": members})
        eventually(lambda: admin.admin.command("hello")["isWritablePrimary"])
        await done(client.shop.c.insert_one({}))
        await done(client.close())


async def test_timeout_of_zero_overrides_the_client_timeout(store: Store) -> None:
    orders = store.orders(timeoutMS=200)
    with pymongo.timeout(30):  # connecting may take longer than timeoutMS
        await done(orders.find_one())
    store.proxy.arm(command="update", mode="delay_reply", delay=0.4)
    with pymongo.timeout(0):
        await done(orders.update_one({"_id": 1}, {"$inc": {"n": 1}}))
    assert (store.proxy.hits, store.log.sends("update")) == (1, 1)


async def test_rejected_login_is_retried_however_long_connecting_took(store, login, monkeypatch):
    monkeypatch.setattr("saferetry._client.retry.loop._AUTHENTICATION_GRACE", 0.1)
    orders = store.orders(**login, maxIdleTimeMS=1)
    await done(orders.find_one())
    await store.sleep(0.01)  # the connection expires
    with store.fail(
        "saslStart", "saslContinue", times=1, errorCode=18, blockConnection=True, blockTimeMS=200
    ):
        await done(orders.insert_one({}))
    assert store.log.sends("insert") == 1


async def test_write_concern_error_of_a_raw_reply_is_retried(store: Store) -> None:
    orders = store.orders(document_class=RawBSONDocument)
    error = {"code": 91, "errmsg": "shutting down"}
    labels = ["RetryableWriteError"]
    with store.fail("findAndModify", times=1, writeConcernError=error, errorLabels=labels):
        before = await done(orders.find_one_and_update({"_id": 0}, INCREMENT))
    assert (before["n"], store.values()) == (0, [1, 0, 0])
