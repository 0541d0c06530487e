"""Two faults of PyMongo, shown with plain PyMongo and gone with ours."""

from __future__ import annotations

from typing import Any

import pytest
from pymongo import DeleteOne, InsertOne, UpdateOne

from tests.client.conftest import Store
from tests.support.driving import done

MENDED = (
    "this PyMongo has mended the fault: take our mending out as soon as no older one is supported"
)


@pytest.mark.parametrize("ours", [False, True], ids=["plain", "ours"])
async def test_a_mixed_bulk_whose_first_attempt_gets_no_connection(
    store: Store, login: dict[str, str], ours: bool
) -> None:
    """PyMongo takes it for a bulk in its middle, stores its first run of equal kinds and drops the rest, without an error."""
    orders = (store.orders if ours else store.plain_orders)(**login)
    members = [
        InsertOne({"_id": 3, "n": 0}),
        UpdateOne({"_id": 1}, {"$inc": {"n": 1}}),
        DeleteOne({"_id": 0}),
    ]
    with store.fail(
        "saslStart", "saslContinue", times=1, closeConnection=True
    ):  # only connections for commands log in
        await done(orders.bulk_write(members))
    if ours:
        assert store.values() == [1, 0, 0]
    else:
        assert store.values() == [0, 0, 0, 0], MENDED


@pytest.mark.parametrize("ours", [False, True], ids=["plain", "ours"])
async def test_a_write_while_another_threads_error_has_the_server_marked_unknown(
    store: Store, monkeypatch: pytest.MonkeyPatch, ours: bool
) -> None:
    """PyMongo sends it without its number, so that it cannot be retried."""
    orders = (store.orders if ours else store.plain_orders)()
    client = orders.database.client
    await done(orders.find_one())
    check_out = client._checkout

    def another_thread_has_an_error(server: Any, session: Any) -> Any:
        server.description = server.description.to_unknown()
        return check_out(server, session)

    monkeypatch.setattr(client, "_checkout", another_thread_has_an_error)
    await done(orders.insert_one({}))
    assert ("txnNumber" in store.log.commands("insert")[0]) is ours, MENDED
