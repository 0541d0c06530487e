"""The server stops a write before the client stops waiting, so that copies do not pile up."""

from typing import Any

import pytest
from pymongo import UpdateOne

from tests.support import Fault
from tests.support.driving import done
from tests.support.service import service
from tests.support.store import Store

__all__ = ["service"]

INCREMENT = {"$inc": {"n": 1}}
SLOW = {"_id": 1, "$where": "sleep(1000) || true"}


@pytest.mark.parametrize("is_bulk", [False, True])
@pytest.mark.usefixtures("patient_handshakes")
async def test_slow_write_is_awaited_for_as_long_as_its_limit(store: Store, is_bulk: bool) -> None:
    orders = store.orders(socketTimeoutMS=200)
    if is_bulk:
        writes = [UpdateOne({"_id": 0}, INCREMENT), UpdateOne(SLOW, INCREMENT)]
        assert (await done(orders.bulk_write(writes))).modified_count == 2
    else:
        assert (await done(orders.update_one(SLOW, INCREMENT))).modified_count == 1
    assert store.values() == [int(is_bulk), 1, 0]
    assert store.log.commands("update")[0]["maxTimeMS"] == 190


@pytest.mark.parametrize("in_handler", [False, True])
@pytest.mark.usefixtures("patient_handshakes")
async def test_no_send_is_abandoned_before_its_limit(service: Any, in_handler: bool) -> None:
    async def write(key: str) -> None:
        await service.insert(key)

    service.connect(socketTimeoutMS=200)
    faults = iter([Fault("drop_reply")] * 3)
    service.proxy.follow(lambda name, _frame: next(faults, None) if name == "insert" else None)
    await done((service.once()(write) if in_handler else write)("k"))
    limits = {event.request_id: event.command.get("maxTimeMS") for event in service.log._started}
    abandoned = [
        (limits[event.request_id], event.duration_micros / 1000)
        for event in service.log.failures
        if event.command_name == "insert" and "Timeout" in event.failure.get("errtype", "")
    ]
    assert all(limit < waited for limit, waited in abandoned)
    assert max(abandoned)[0] > 200
    assert service.stored() == ["k"]


@pytest.mark.parametrize(
    "fault", [{"errorCode": 50}, {"writeConcernError": {"code": 50, "errmsg": "late"}}]
)
async def test_stopped_bulk_write_is_completed(store: Store, fault: dict[str, Any]) -> None:
    with store.fail("insert", times=1, **fault):
        await done(store.orders().insert_many([{"_id": 3, "n": 3}, {"_id": 4, "n": 4}]))
    assert store.values() == [0, 0, 0, 3, 4]
