"""A server that is slow or away: writes end as with plain PyMongo or better, and a call that failed leaves nothing at work."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any

import pytest
from pymongo import DeleteOne, InsertOne, UpdateMany, UpdateOne, WriteConcern
from pymongo.errors import AutoReconnect, ExecutionTimeout, NetworkTimeout

from tests.client.conftest import Store, until_done
from tests.support import Mongod, Strike, eventually, hold_updates, wait_until_idle
from tests.support.driving import done

SOCKET_TIMEOUT = 5_000
ONE, NONE = (4_750, 4_750), None
LEFT = (5_000, 20_000)
INCREMENT = {"$inc": {"n": 1}}


async def all_of(cursor: Any) -> list[Any]:
    """Read a cursor to its end."""
    return list(await done((await done(cursor)).to_list()))


# How many milliseconds the server gives a command where the socket timeout is 5 seconds (lowest, highest).
LIMITS: dict[str, tuple[tuple[int, int] | None, Callable[[Any], Any]]] = {
    "insert_one": (ONE, lambda c: c.insert_one({"_id": 9})),
    "update_one": (ONE, lambda c: c.update_one({}, INCREMENT)),
    "replace_one": (ONE, lambda c: c.replace_one({"_id": 1}, {})),
    "delete_one": (ONE, lambda c: c.delete_one({"_id": 0})),
    "find_one_and_update": (ONE, lambda c: c.find_one_and_update({}, INCREMENT)),
    "insert_many": (LEFT, lambda c: c.insert_many([{"_id": 10}])),
    "a bulk": (LEFT, lambda c: c.bulk_write([InsertOne({"_id": 11}), DeleteOne({"_id": 11})])),
    "find_one": (ONE, lambda c: c.find_one({})),
    "count_documents": (ONE, lambda c: c.count_documents({})),
    "estimated_document_count": (ONE, lambda c: c.estimated_document_count()),
    "distinct": (ONE, lambda c: c.distinct("n")),
    "R27 find": (NONE, lambda c: all_of(c.find(batch_size=2))),
    "aggregate": (NONE, lambda c: all_of(c.aggregate([{"$match": {}}], batchSize=2))),
    "R11 update_many": (NONE, lambda c: c.update_many({}, INCREMENT)),
    "delete_many": (NONE, lambda c: c.delete_many({"_id": 8})),
    "a bulk with update_many": (
        NONE,
        lambda c: c.bulk_write([InsertOne({"_id": 12}), UpdateMany({}, INCREMENT)]),
    ),
    "create_index": (NONE, lambda c: c.create_index("n")),
    "the user's own": ((77, 77), lambda c: c.find_one(max_time_ms=77)),
    "the user's own for a write": (
        (77, 77),
        lambda c: c.find_one_and_update({}, INCREMENT, maxTimeMS=77),
    ),
    "the user's own for a cursor": ((77, 77), lambda c: all_of(c.find(max_time_ms=77))),
}


async def test_R25_R29_each_command_has_the_time_limit_of_its_kind(store: Store) -> None:
    orders = store.orders(socketTimeoutMS=SOCKET_TIMEOUT)
    for name, (limit, call) in LIMITS.items():
        store.log.clear()
        await done(call(orders))
        limits = [command.get("maxTimeMS") for command in store.log.commands()]
        assert all(
            found is None if limit is None else limit[0] <= (found or 0) <= limit[1]
            for found in limits
        ), (name, limits)


async def test_what_carries_no_number_has_no_limit(store: Store) -> None:
    await done(
        store.orders(socketTimeoutMS=SOCKET_TIMEOUT, retryWrites=False).update_one({}, INCREMENT)
    )
    assert "maxTimeMS" not in store.log.commands()[0]


def slowly(socket_timeouts: float) -> dict[str, Any]:
    """Return a filter that the server is at for so many socket timeouts of 0.2 s."""
    return {"_id": 1, "$where": f"sleep({socket_timeouts * 200}) || true"}


@pytest.mark.parametrize("socket_timeouts", [0.5, 1.5, 2.5])
@pytest.mark.parametrize("kind", ["update_one", "bulk_write", "far away"])
async def test_a_write_slower_than_the_socket_timeout_is_done_once(
    store: Store, kind: str, socket_timeouts: float
) -> None:
    orders = store.orders(socketTimeoutMS=200)
    if kind == "far away":  # the server's word that it has stopped comes too late
        store.proxy.follow(lambda _command, _frame: Strike("delay_reply", delay=0.03))
    if kind == "bulk_write":
        result = await done(orders.bulk_write([UpdateOne(slowly(socket_timeouts), INCREMENT)]))
    else:
        result = await done(orders.update_one(slowly(socket_timeouts), INCREMENT))
    assert (result.modified_count, store.values()) == (1, [0, 1, 0])


async def test_a_write_that_the_server_has_stopped_is_a_network_timeout_to_loops(
    store: Store,
) -> None:
    with (
        store.fail("update", errorCode=50),
        pytest.raises(NetworkTimeout, match="stopped on the server") as caught,
    ):
        await done(store.orders(socketTimeoutMS=300, retry_ms=1).update_one({"_id": 1}, INCREMENT))
    assert isinstance(caught.value.__cause__, ExecutionTimeout)


async def test_a_write_that_failed_is_no_longer_at_work_on_the_server(store: Store) -> None:
    with pytest.raises(NetworkTimeout):
        await done(store.orders(socketTimeoutMS=200, retry_ms=1).update_one(slowly(100), INCREMENT))
    eventually(lambda: not store.running(), timeout=5)  # of 20 seconds
    assert store.values() == [0, 0, 0]


async def test_a_loop_around_a_write_that_was_held_up_does_not_double_it(store: Store) -> None:
    orders = store.orders(socketTimeoutMS=200, retry_ms=1)
    with hold_updates(store.admin, store.real.full_name) as let_go:
        with pytest.raises(AutoReconnect):
            await done(orders.update_one({"_id": 1}, INCREMENT))
        eventually(lambda: True)
        let_go()
    assert await until_done(lambda: orders.update_one({"_id": 1}, INCREMENT)) == []
    wait_until_idle(store.admin, store.app_name)
    assert store.values() == [0, 1, 0]


async def test_a_slow_read_ends_as_with_pymongo(store: Store) -> None:
    orders = store.orders(socketTimeoutMS=200)
    for read in (lambda: orders.find_one(slowly(100)), lambda: all_of(orders.find(slowly(100)))):
        with pytest.raises(NetworkTimeout):
            await done(read())
    assert [command.get("maxTimeMS") for command in store.log.commands()] == [190, None, None, None]


async def test_a_read_that_is_too_slow_for_its_users_limit_is_sent_once(store: Store) -> None:
    with pytest.raises(ExecutionTimeout):
        await done(store.orders().find_one(slowly(100), max_time_ms=50))
    assert store.log.sends("find") == 1


async def test_a_majority_that_is_late_for_our_limit_is_waited_for_again(store: Store) -> None:
    with store.fail("update", times=1, writeConcernError={"code": 50, "errmsg": "late"}):
        await done(store.orders().update_one({"_id": 1}, INCREMENT))
    assert (store.log.sends("update"), store.values()) == (2, [0, 1, 0])


async def test_writes_wait_for_a_primary_that_is_away_for_seconds(store: Store) -> None:
    orders = store.orders()
    await done(orders.find_one())
    store.admin.admin.command("replSetStepDown", 1, force=True)
    await done(orders.update_one({"_id": 1}, INCREMENT))
    await done(orders.insert_one({"_id": 3, "n": 5}))
    assert store.values() == [0, 1, 0, 5]


async def test_a_write_whose_server_is_killed_after_it_happens_once(
    store: Store, mongod: Mongod
) -> None:
    restarts: list[threading.Thread] = []

    def kill() -> None:
        mongod.kill()
        restarts.append(threading.Thread(target=mongod.restart))
        restarts[0].start()

    orders = store.orders()
    await done(orders.find_one())
    safely = store.real.with_options(
        write_concern=WriteConcern("majority")
    )  # else all is lost with server 4.4
    safely.update_one({"_id": 0}, {"$set": {"t": 2}})
    store.proxy.follow(
        lambda command, _frame: (
            Strike(on_hit=kill) if command == "update" and not restarts else None
        )
    )
    await done(orders.update_one({"_id": 1}, INCREMENT))
    restarts[0].join()
    assert store.values() == [0, 1, 0]


async def test_R46_a_server_that_is_not_there_costs_the_time_of_the_settings(store: Store) -> None:
    client = store.api.client(
        "mongodb://127.0.0.1:1/?directConnection=true", serverSelectionTimeoutMS=300
    )
    began = time.monotonic()
    with pytest.raises(AutoReconnect):
        await done(client.shop.orders.insert_one({}))
    assert 0.3 <= time.monotonic() - began < 2
