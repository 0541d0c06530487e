"""An error at a deadline says which deadline it was, and what changes it."""

from contextlib import nullcontext

import pytest
from pymongo import UpdateOne
from pymongo.errors import PyMongoError

from saferetry.kafka import Budget, PollBudget
from tests.client.poll_budget.outages import SHORT, expires, outage, recover, set_poll_limits
from tests.support.driving import done

REMEDIES = {
    "timeout": "handler's timeout=0.3",
    "nested timeout": "handler's timeout=0.3",
    "Budget": "give the Budget more seconds",
    "PollBudget": "PollBudget has passed. If MongoDB is healthy, raise its max_poll_interval_ms",
    "block": "PollBudget has passed. If MongoDB is healthy, raise its max_poll_interval_ms",
    "settings": "raise SAFERETRY_MAX_POLL_INTERVAL_MS or lower SAFERETRY_MAX_POLL_RECORDS",
}
SLOW = {"$where": "sleep(3000) || true"}


def assert_names(error: BaseException, source: str) -> None:
    message = str(error)
    assert REMEDIES[source] in message
    assert message.count("saferetry: the deadline") == 1
    assert "socket" not in message.lower()


@pytest.mark.deadline_may_pass_first
@pytest.mark.parametrize("source", REMEDIES)
async def test_error_names_the_deadline_that_has_passed(service, monkeypatch, source):
    @service.once(timeout=SHORT if "timeout" in source else 60)
    async def handle(key: str) -> None:
        await service.insert(key)

    @service.once(timeout=60)
    async def outer(key: str) -> None:
        await done(handle(key))

    if source == "settings":
        set_poll_limits(monkeypatch, interval_ms=600, records=1000)
        service.connect()
    budget = PollBudget(600, 1000)
    block = Budget(SHORT) if source == "Budget" else nullcontext()
    if source in ("PollBudget", "block"):
        budget.start()
        block = budget() if source == "block" else block
    with outage(service, "conflicts"), expires() as caught, block:
        await done((outer if source == "nested timeout" else handle)("k"))
    assert_names(caught.value, source)


@pytest.mark.deadline_may_pass_first
@pytest.mark.parametrize("is_decorated", [False, True])
@pytest.mark.parametrize("form", ["read", "write", "bulk", "client bulk", "silence", "no server"])
async def test_each_form_of_error_names_the_deadline(service, monkeypatch, form, is_decorated):
    async def work(key: str) -> None:
        collection = service.db.c
        if form == "read":
            await done(collection.find_one(SLOW))
        elif form == "bulk":
            await done(collection.bulk_write([UpdateOne(SLOW, {"$inc": {"n": 1}})]))
        elif form == "client bulk":
            update = UpdateOne(SLOW, {"$inc": {"n": 1}}, namespace=collection.full_name)
            await done(service.client.bulk_write([update]))
        else:
            await done(collection.update_one(SLOW, {"$inc": {"n": 1}}))

    if form == "client bulk" and await service.lacks_client_bulk_write():
        return
    service.plain_db.c.insert_one({})
    set_poll_limits(monkeypatch, interval_ms=1_200, records=500)
    if form == "no server":
        service.proxy.arm(mode="silent")
    service.connect()
    if form != "no server":
        await done(service.db.command("ping"))
    if form == "silence":
        service.proxy.arm(mode="silent")
    with expires() as caught:
        await done((service.once()(work) if is_decorated else work)("k"))
    recover(service)
    assert_names(caught.value, "settings")


async def test_write_that_the_server_stops_after_the_retry_budget_names_the_deadline(store):
    orders = store.orders(retry_ms=500, socketTimeoutMS=None)
    with Budget(2), expires() as caught:
        await done(orders.update_one(SLOW, {"$inc": {"n": 1}}))
    assert_names(caught.value, "Budget")


@pytest.mark.usefixtures("patient_handshakes")
async def test_error_before_the_deadline_does_not_blame_it(store):
    orders = store.orders(socketTimeoutMS=200, retry_ms=0)
    store.proxy.arm(command="insert", mode="drop_reply", times=10)
    with pytest.raises(PyMongoError) as caught, Budget(60):
        await done(orders.insert_one({}))
    assert "deadline" not in str(caught.value)
    assert "socketTimeoutMS" in str(caught.value)
