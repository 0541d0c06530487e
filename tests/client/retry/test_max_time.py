"""maxTimeMS and retries against a slow or unavailable server.

Writes do at least as well as with plain PyMongo, and a failed operation leaves nothing in flight.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any

import pytest
from pymongo import DeleteOne, InsertOne, UpdateMany, UpdateOne, WriteConcern
from pymongo.errors import AutoReconnect, ExecutionTimeout, NetworkTimeout

from saferetry import events
from saferetry._client.retry.client_state import state_of
from saferetry._tools.lab.ports import reserve_port
from tests.support import PATIENCE, Fault, Mongod, eventually, hold_updates, wait_until_idle
from tests.support.clock import shorten_backoff
from tests.support.driving import done
from tests.support.elections import step_down_briefly
from tests.support.store import Store, retry_in_caller

SOCKET_TIMEOUT = 5_000
ONE_ATTEMPT = (4_750, 4_750)
NO_LIMIT = None
OWN_LIMIT = 4_700  # differs from the injected limit, and is not meant to expire
INCREMENT = {"$inc": {"n": 1}}


async def read_all(cursor: Any) -> list[Any]:
    """Read a cursor to its end."""
    return list(await done((await done(cursor)).to_list()))


# The expected range of maxTimeMS (lowest, highest) with a socket timeout of 5 seconds.
LIMITS: dict[str, tuple[tuple[int, int] | None, Callable[[Any], Any]]] = {
    "insert_one": (ONE_ATTEMPT, lambda c: c.insert_one({"_id": 9})),
    "update_one": (ONE_ATTEMPT, lambda c: c.update_one({}, INCREMENT)),
    "replace_one": (ONE_ATTEMPT, lambda c: c.replace_one({"_id": 1}, {})),
    "delete_one": (ONE_ATTEMPT, lambda c: c.delete_one({"_id": 0})),
    "find_one_and_update": (ONE_ATTEMPT, lambda c: c.find_one_and_update({}, INCREMENT)),
    "insert_many": (ONE_ATTEMPT, lambda c: c.insert_many([{"_id": 10}])),
    "a bulk": (
        ONE_ATTEMPT,
        lambda c: c.bulk_write([InsertOne({"_id": 11}), DeleteOne({"_id": 11})]),
    ),
    "find_one": (ONE_ATTEMPT, lambda c: c.find_one({})),
    "count_documents": (ONE_ATTEMPT, lambda c: c.count_documents({})),
    "estimated_document_count": (ONE_ATTEMPT, lambda c: c.estimated_document_count()),
    "distinct": (ONE_ATTEMPT, lambda c: c.distinct("n")),
    "find": (NO_LIMIT, lambda c: read_all(c.find(batch_size=2))),
    "aggregate": (NO_LIMIT, lambda c: read_all(c.aggregate([{"$match": {}}], batchSize=2))),
    "update_many": (NO_LIMIT, lambda c: c.update_many({}, INCREMENT)),
    "delete_many": (NO_LIMIT, lambda c: c.delete_many({"_id": 8})),
    "a bulk with update_many": (
        NO_LIMIT,
        lambda c: c.bulk_write([InsertOne({"_id": 12}), UpdateMany({}, INCREMENT)]),
    ),
    "create_index": (NO_LIMIT, lambda c: c.create_index("n")),
    "explicit limit": ((OWN_LIMIT, OWN_LIMIT), lambda c: c.find_one(max_time_ms=OWN_LIMIT)),
    "explicit limit on a write": (
        (OWN_LIMIT, OWN_LIMIT),
        lambda c: c.find_one_and_update({}, INCREMENT, maxTimeMS=OWN_LIMIT),
    ),
    "explicit limit on a cursor": (
        (OWN_LIMIT, OWN_LIMIT),
        lambda c: read_all(c.find(max_time_ms=OWN_LIMIT)),
    ),
}


async def test_max_time_ms_depends_on_the_kind_of_operation(store: Store) -> None:
    orders = store.orders(socketTimeoutMS=SOCKET_TIMEOUT)
    for name, (limit, call) in LIMITS.items():
        store.log.clear()
        await done(call(orders))
        limits = [command.get("maxTimeMS") for command in store.log.commands()]
        assert all(
            found is None if limit is None else limit[0] <= (found or 0) <= limit[1]
            for found in limits
        ), (name, limits)


async def test_write_without_a_txn_number_has_no_max_time_ms(store: Store) -> None:
    await done(
        store.orders(socketTimeoutMS=SOCKET_TIMEOUT, retryWrites=False).update_one({}, INCREMENT)
    )
    assert "maxTimeMS" not in store.log.commands()[0]


def slow_filter(socket_timeouts: float) -> dict[str, Any]:
    """Return a filter that takes the server this many socket timeouts of 0.2 s to evaluate."""
    return {"_id": 1, "$where": f"sleep({socket_timeouts * 200}) || true"}


@pytest.mark.parametrize("socket_timeouts", [0.5, 1.5, 2.5])
@pytest.mark.parametrize("kind", ["update_one", "bulk_write", "high latency"])
@pytest.mark.usefixtures("patient_handshakes")
async def test_write_slower_than_the_socket_timeout_is_applied_once(
    store: Store, kind: str, socket_timeouts: float
) -> None:
    orders = store.orders(socketTimeoutMS=200)
    # With high latency, the MaxTimeMSExpired reply arrives after the socket timeout.
    if kind == "high latency":
        store.proxy.follow(lambda _command, _frame: Fault("delay_reply", delay=0.03))
    if kind == "bulk_write":
        result = await done(orders.bulk_write([UpdateOne(slow_filter(socket_timeouts), INCREMENT)]))
    else:
        result = await done(orders.update_one(slow_filter(socket_timeouts), INCREMENT))
    assert (result.modified_count, store.values()) == (1, [0, 1, 0])


@pytest.mark.usefixtures("driven_clock")
async def test_expired_max_time_ms_is_raised_as_network_timeout(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    shorten_backoff(monkeypatch, 5, "OPERATION")
    with (
        store.fail("update", errorCode=50),
        pytest.raises(NetworkTimeout, match="stopped on the server") as caught,
    ):
        await done(store.orders(retry_ms=1).update_one({"_id": 1}, INCREMENT))
    assert isinstance(caught.value.__cause__, ExecutionTimeout)


@pytest.mark.usefixtures("patient_handshakes")
async def test_failed_write_is_no_longer_in_flight_on_the_server(store: Store) -> None:
    with pytest.raises(NetworkTimeout):
        await done(
            store.orders(socketTimeoutMS=200, retry_ms=1).update_one(slow_filter(1000), INCREMENT)
        )
    # Without maxTimeMS the update would run for 200 seconds.
    eventually(lambda: not store.running())
    assert store.values() == [0, 0, 0]


@pytest.mark.usefixtures("patient_handshakes")
async def test_caller_retry_of_a_stalled_write_does_not_apply_it_twice(store: Store) -> None:
    orders = store.orders(socketTimeoutMS=200, retry_ms=1)
    with hold_updates(store.admin, store.direct.full_name) as release:
        with pytest.raises(AutoReconnect):
            await done(orders.update_one({"_id": 1}, INCREMENT))
        release()
    state_of(orders.database.client).retry_seconds = PATIENCE  # the server is healthy again
    assert await retry_in_caller(lambda: orders.update_one({"_id": 1}, INCREMENT)) == []
    wait_until_idle(store.admin, store.app_name)
    assert store.values() == [0, 1, 0]


@pytest.mark.usefixtures("patient_handshakes")
async def test_slow_read_times_out_as_in_pymongo(store: Store) -> None:
    orders = store.orders(socketTimeoutMS=200)
    for read in (
        lambda: orders.find_one(slow_filter(100)),
        lambda: read_all(orders.find(slow_filter(100))),
    ):
        with pytest.raises(NetworkTimeout):
            await done(read())
    assert [command.get("maxTimeMS") for command in store.log.commands()] == [190, None, None, None]


async def test_read_that_exceeds_an_explicit_max_time_ms_is_not_retried(store: Store) -> None:
    with pytest.raises(ExecutionTimeout):
        await done(store.orders().find_one(slow_filter(100), max_time_ms=50))
    assert store.log.sends("find") == 1


async def test_write_is_retried_when_max_time_ms_expires_waiting_for_write_concern(
    store: Store,
) -> None:
    with store.fail("update", times=1, writeConcernError={"code": 50, "errmsg": "late"}):
        await done(store.orders().update_one({"_id": 1}, INCREMENT))
    assert (store.log.sends("update"), store.values()) == (2, [0, 1, 0])


async def test_writes_wait_for_a_primary_after_a_stepdown(store: Store) -> None:
    orders = store.orders()
    await done(orders.find_one())
    step_down_briefly(store.admin)
    await done(orders.update_one({"_id": 1}, INCREMENT))
    await done(orders.insert_one({"_id": 3, "n": 5}))
    assert store.values() == [0, 1, 0, 5]


async def test_write_is_applied_once_when_the_server_is_killed_before_the_reply_arrives(
    store: Store, mongod: Mongod
) -> None:
    restarts: list[threading.Thread] = []

    def kill() -> None:
        mongod.kill()
        restarts.append(threading.Thread(target=mongod.restart))
        restarts[0].start()

    orders = store.orders()
    await done(orders.find_one())
    # Without a majority write first, MongoDB 4.4 loses all the data when it is killed.
    durable = store.direct.with_options(write_concern=WriteConcern("majority"))
    durable.update_one({"_id": 0}, {"$set": {"t": 2}})
    store.proxy.follow(
        lambda command, _frame: Fault(on_hit=kill) if command == "update" and not restarts else None
    )
    await done(orders.update_one({"_id": 1}, INCREMENT))
    restarts[0].join()
    assert store.values() == [0, 1, 0]


async def test_unreachable_server_fails_after_the_server_selection_timeout(store: Store) -> None:
    client = store.api.client(
        f"mongodb://127.0.0.1:{reserve_port()}/?directConnection=true", serverSelectionTimeoutMS=300
    )
    emitted: list[events.Event] = []
    stop = events.listen(emitted.append)
    started = time.monotonic()
    with pytest.raises(AutoReconnect, match=r"Timeout: 0\.3s"):
        await done(client.shop.orders.insert_one({}))
    stop()
    assert time.monotonic() - started >= 0.3
    assert [event.kind for event in emitted] == ["gave_up"]
