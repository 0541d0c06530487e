"""Odd statements do not hide a repetition, and unknown errors prove nothing."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import pytest
from pymongo import DeleteOne, InsertOne, UpdateMany, UpdateOne
from pymongo.errors import AutoReconnect, OperationFailure

from tests.support.driving import done
from tests.support.store import Store, retry_in_caller

INCREMENT = {"$inc": {"n": 1}}
ADVANCE = UpdateMany({"t": 1}, {"$set": {"t": 2}})
NOT_IDEMPOTENT: dict[str, Callable[[], list[Any]]] = {
    "an insert with a field q": lambda: [InsertOne({"q": "text"}), ADVANCE],
    "an insert that looks like a delete": lambda: [InsertOne({"q": {}, "limit": 0}), ADVANCE],
    "a malformed member": lambda: [UpdateMany({}, INCREMENT), UpdateMany({}, {"$rename": 1})],
}


@pytest.mark.parametrize("requests", NOT_IDEMPOTENT.values(), ids=NOT_IDEMPOTENT)
async def test_caller_retry_is_refused(store: Store, requests: Callable[[], list[Any]]) -> None:
    orders = store.orders()
    store.proxy.arm(store.name.encode())
    errors = await retry_in_caller(lambda: orders.bulk_write(requests()), Exception, 2)
    assert errors == ["AutoReconnect", "RetryRefusedError"]


@pytest.mark.parametrize("code", [1, 133, 14031, 7654321])
async def test_unknown_error_may_have_applied_the_write(store: Store, code: int) -> None:
    orders = store.orders()
    with store.fail("update", errorCode=code):
        errors = await retry_in_caller(lambda: orders.update_many({}, INCREMENT), Exception, 2)
        with pytest.raises(OperationFailure, match="may have taken effect"):
            await done(orders.update_one({}, INCREMENT))
    assert errors == ["OperationFailure", "RetryRefusedError"]


async def test_rejected_write_has_no_note(store: Store) -> None:
    orders = store.orders()
    store.lose_replies("insert")
    with pytest.raises(OperationFailure) as duplicate:
        await done(orders.insert_one({"_id": 1}))
    with store.fail("update", errorCode=13), pytest.raises(OperationFailure) as unauthorized:
        await done(orders.update_many({}, INCREMENT))
    assert not hasattr(duplicate.value, "__notes__")
    assert not hasattr(unauthorized.value, "__notes__")


async def test_rejected_resend_does_not_hide_the_unknown_outcome(store: Store) -> None:
    orders = store.orders()
    for error, requests in ((OperationFailure, 1), (AutoReconnect, 2)):  # two need a probe
        with ExitStack() as stack:
            revoke = partial(stack.enter_context, store.fail("update", errorCode=13))
            store.proxy.arm(command="update", on_hit=revoke)
            with pytest.raises(error, match="may have taken effect"):
                await done(orders.bulk_write([UpdateOne({"_id": 1}, INCREMENT)] * requests))
    assert store.values() == [0, 3, 0]


async def test_rejected_batch_does_not_hide_the_earlier_ones(store: Store) -> None:
    with store.fail("delete", errorCode=13), pytest.raises(OperationFailure, match="in part"):
        await done(store.orders().bulk_write([InsertOne({}), DeleteOne({})]))
