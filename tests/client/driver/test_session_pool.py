"""A session that is marked dirty at any time while open never returns to PyMongo's pool."""

import pytest

from saferetry._client.driver.session import mark_dirty
from tests.support.driving import done

pytestmark = pytest.mark.both_runners


@pytest.mark.parametrize(
    "when", ["before its first command", "after its first command", "after its end", "never"]
)
async def test_session_is_reused_unless_marked_dirty_while_open(store, when):
    orders = store.orders()
    session = orders.database.client.start_session()
    if when == "before its first command":
        mark_dirty(session)
    await done(orders.insert_one({}, session=session))
    if when == "after its first command":
        mark_dirty(session)
    await done(session.end_session())
    if when == "after its end":
        mark_dirty(session)
    await done(orders.insert_one({}))
    first, second = store.log.commands("insert")
    assert (first["lsid"] == second["lsid"]) == (when in ("after its end", "never"))


async def test_session_marked_dirty_and_then_killed_is_not_reused(store):
    """This happens when a transaction that never got a connection is aborted.

    Reading `session_id` takes a server session from the pool.
    """
    orders = store.orders()
    await done(orders.insert_one({}))
    session = orders.database.client.start_session()
    mark_dirty(session)
    killed = session.session_id
    store.admin.admin.command("killSessions", [killed])
    await done(session.end_session())
    await done(orders.insert_one({}))
    assert store.log.commands("insert")[-1]["lsid"] != killed


async def test_write_retried_before_being_sent_gets_a_new_txn_number(store, login):
    # Connections expire immediately, so each command needs a new one.
    orders = store.orders(**login, maxIdleTimeMS=1)
    await done(orders.insert_one({"_id": 3}))
    await store.sleep(0.01)
    with store.fail("saslContinue", times=2, errorCode=18):
        await done(orders.insert_one({"_id": 4}))
    await done(orders.insert_one({"_id": 5}))
    numbers = {(each["lsid"]["id"], each["txnNumber"]) for each in store.log.commands("insert")}
    assert len(numbers) == 3
    assert store.values("_id") == list(range(6))
