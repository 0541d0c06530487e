"""Workarounds for PyMongo bugs. Each test reproduces a bug and shows that saferetry avoids it."""

from __future__ import annotations

from typing import Any

import pytest
from pymongo import DeleteOne, InsertOne, UpdateOne

from tests.support.driving import done
from tests.support.store import Store

pytestmark = pytest.mark.both_runners

FIXED_UPSTREAM = (
    "this PyMongo has fixed the bug: remove the workaround once no older version is supported"
)


@pytest.mark.parametrize("use_saferetry", [False, True], ids=["pymongo", "saferetry"])
async def test_mixed_bulk_write_completes_when_its_first_checkout_fails(
    store: Store, login: dict[str, str], use_saferetry: bool
) -> None:
    """PyMongo treats the retry as resuming a bulk write that is already under way.

    It executes the first run of operations of the same type and silently drops the rest.
    """
    orders = (store.orders if use_saferetry else store.plain_orders)(**login)
    requests = [
        InsertOne({"_id": 3, "n": 0}),
        UpdateOne({"_id": 1}, {"$inc": {"n": 1}}),
        DeleteOne({"_id": 0}),
    ]
    # Monitoring connections do not authenticate, so only the write's connection fails.
    with store.fail("saslStart", "saslContinue", times=1, closeConnection=True):
        await done(orders.bulk_write(requests))
    if use_saferetry:
        assert store.values() == [1, 0, 0]
    else:
        assert store.values() == [0, 0, 0, 0], FIXED_UPSTREAM


@pytest.mark.parametrize("use_saferetry", [False, True], ids=["pymongo", "saferetry"])
async def test_write_keeps_its_txn_number_when_another_thread_marks_the_server_unknown(
    store: Store, monkeypatch: pytest.MonkeyPatch, use_saferetry: bool
) -> None:
    """PyMongo sends the write without a txnNumber, so it cannot be retried."""
    orders = (store.orders if use_saferetry else store.plain_orders)()
    client = orders.database.client
    await done(orders.find_one())
    check_out = client._checkout

    def mark_unknown_and_check_out(server: Any, session: Any) -> Any:
        server.description = server.description.to_unknown()
        return check_out(server, session)

    monkeypatch.setattr(client, "_checkout", mark_unknown_and_check_out)
    await done(orders.insert_one({}))
    assert ("txnNumber" in store.log.commands("insert")[0]) is use_saferetry, FIXED_UPSTREAM
