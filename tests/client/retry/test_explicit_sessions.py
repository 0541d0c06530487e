"""Retryable writes on the application's own session, outside handlers."""

import asyncio

import pytest
from pymongo import UpdateOne
from pymongo.errors import ConnectionFailure

from saferetry._client.retry.loop import RetryLoop
from tests.support.driving import done
from tests.support.service import async_only
from tests.support.sessions import entered

pytestmark = pytest.mark.both_runners

INCREMENT = {"$inc": {"n": 1}}


@pytest.mark.parametrize("is_bound", [False, True])
async def test_each_write_keeps_its_txn_number_and_the_session_stays_usable(store, is_bound):
    orders = store.orders()
    session = orders.database.client.start_session()
    options = {} if is_bound else {"session": session}
    async with entered(session.bind() if is_bound else session):
        store.lose_replies("update")
        await done(orders.update_one({"_id": 0}, INCREMENT, **options))
        async with entered(session.start_transaction()):
            await done(orders.update_one({"_id": 1}, INCREMENT, **options))
        store.lose_replies("update")
        # The first update matches nothing, and must not match in a retry.
        updates = [UpdateOne({"_id": 2, "n": 1}, INCREMENT), UpdateOne({"_id": 2}, INCREMENT)]
        await done(orders.bulk_write(updates, **options))
        assert all(each["lsid"] == session.session_id for each in store.log.commands("update"))
    assert store.values() == [1, 1, 1]


@async_only
async def test_write_is_not_retried_after_another_task_has_used_the_session(store, monkeypatch):
    orders = store.orders()

    def write_meanwhile(*_):
        other = orders.update_one({"_id": "absent"}, INCREMENT, session=session)
        yield lambda: asyncio.create_task(other)
        return True

    monkeypatch.setattr(RetryLoop, "_wait_for_server", write_meanwhile)
    store.lose_replies("update", times=2)
    async with orders.database.client.start_session() as session:
        with pytest.raises(ConnectionFailure, match="has used its session"):
            await orders.update_one({"_id": 0}, INCREMENT, session=session)
    assert store.values() == [1, 0, 0]
