"""A forgotten session never returns to the driver's pool, whenever it was forgotten."""

import pytest

from saferetry._driver import forget
from tests.support.driving import done


@pytest.mark.parametrize(
    "when", ["before its first command", "after its first command", "after its end", "never"]
)
async def test_a_session_is_reused_unless_it_was_forgotten_while_open(store, when):
    orders = store.orders()
    session = orders.database.client.start_session()
    if when == "before its first command":
        forget(session)
    await done(orders.insert_one({}, session=session))
    if when == "after its first command":
        forget(session)
    await done(session.end_session())
    if when == "after its end":
        forget(session)
    await done(orders.insert_one({}))
    first, second = store.log.commands("insert")
    assert (first["lsid"] == second["lsid"]) == (when in ("after its end", "never"))


async def test_a_session_that_is_forgotten_and_then_killed_is_not_reused(store):
    """Aborting a transaction that never got a connection does this: reading the id takes a session from the pool."""
    orders = store.orders()
    await done(orders.insert_one({}))
    session = orders.database.client.start_session()
    forget(session)
    killed = session.session_id
    store.admin.admin.command("killSessions", [killed])
    await done(session.end_session())
    await done(orders.insert_one({}))
    assert store.log.commands("insert")[-1]["lsid"] != killed


async def test_a_write_that_is_retried_before_its_first_send_gets_a_new_number_and_discards_its_session(
    store, login
):
    orders = store.orders(**login, maxIdleTimeMS=1)  # each command needs a new connection
    await done(orders.insert_one({"_id": 3}))
    await store.pause(0.01)
    with store.fail("saslContinue", times=2, errorCode=18):
        await done(orders.insert_one({"_id": 4}))
    await done(orders.insert_one({"_id": 5}))
    _, retried, following = store.log.commands("insert")
    assert retried["lsid"] != following["lsid"]
    assert store.values("_id") == list(range(6))
