"""A write waits for a standalone server, but is never sent to it twice."""

import pytest
from pymongo import InsertOne, UpdateMany, common
from pymongo.errors import AutoReconnect
from pymongo.server_selectors import writable_server_selector

from saferetry import events
from tests.client.retry.loops import INCREMENT
from tests.support import PATIENCE
from tests.support.driving import done
from tests.support.store import Store

WRITES = {
    "update_one": (lambda orders: orders.update_one({"_id": 0}, INCREMENT), [1, 0, 0]),
    "update_many": (lambda orders: orders.update_many({}, INCREMENT), [1, 1, 1]),
    "bulk_write": (
        lambda orders: orders.bulk_write(
            [UpdateMany({}, INCREMENT), InsertOne({"_id": 3, "n": 7})]
        ),
        [1, 1, 1, 7],
    ),
}
pytestmark = pytest.mark.parametrize("kind", WRITES)


@pytest.fixture
def store(api, proxy, standalone, monkeypatch):
    """A store whose driver waits only briefly for a server that is away."""
    monkeypatch.setattr(common, "SERVER_SELECTION_TIMEOUT", 0.1)
    with standalone.direct() as admin:
        yield Store(api, proxy(target_port=standalone.port), admin)


@pytest.mark.deadline_may_pass_first
async def test_write_outlasts_the_outage(store, request, kind):
    write, expected = WRITES[kind]
    store.proxy.arm(mode="refuse_new")
    request.addfinalizer(events.listen(lambda _event: store.proxy.recover()))
    await done(write(store.orders()))
    assert store.values() == expected


async def test_write_outlasts_a_connection_that_is_closed_during_its_handshake(store, kind):
    write, expected = WRITES[kind]
    orders = store.orders(serverSelectionTimeoutMS=int(1000 * PATIENCE))
    client = orders.database.client
    await done(client._select_server(writable_server_selector, None, "test"))  # only the monitor
    with store.fail("hello", "isMaster", times=1, closeConnection=True):
        await done(write(orders))
    assert store.values() == expected


@pytest.mark.deadline_may_pass_first
async def test_write_that_was_received_after_the_outage_is_not_resent(store, request, kind):
    def come_back(_event):
        stop_listening()
        store.proxy.recover()
        store.lose_replies("update", times=1)

    write, expected = WRITES[kind]
    store.proxy.arm(mode="refuse_new")
    stop_listening = events.listen(come_back)
    request.addfinalizer(stop_listening)
    with pytest.raises(AutoReconnect):
        await done(write(store.orders()))
    assert store.log.sends("update") == 1
    assert store.values() == expected[:3]
