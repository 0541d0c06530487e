"""Deadlines for code that only swaps the import."""

from contextlib import nullcontext

import pytest

from saferetry.kafka import Budget, PollBudget
from tests.deadline.outages import SHORT, expires, outage
from tests.support.driving import done


@pytest.mark.parametrize("kind", ["closed connections", "silence"])
@pytest.mark.parametrize("source", ["PollBudget", "settings"])
async def test_operation_ends_with_its_share(service, monkeypatch, source, kind):
    if source == "settings":
        monkeypatch.setenv("SAFERETRY_MAX_POLL_RECORDS", "1000")
    service.connect(socketTimeoutMS=0)
    await done(service.db.command("ping"))
    budget = PollBudget(300_000, 1000)
    if source == "PollBudget":
        budget.start()
    with outage(service, kind), expires():
        await service.insert(1)
    budget.stop()


async def test_deadline_shortens_the_clients_timeout(service):
    service.connect(timeoutMS=30_000)
    await service.insert(1)
    with outage(service, "silence"), expires(), Budget(SHORT):
        await service.insert(2)


@pytest.mark.parametrize("source", ["Budget", "settings"])
async def test_deadline_ends_the_applications_with_transaction(service, monkeypatch, source):
    async def insert(session) -> None:
        await done(service.db.c.insert_one({}, session=session))

    if source == "settings":
        monkeypatch.setenv("SAFERETRY_MAX_POLL_RECORDS", "300")
        service.connect()
    session = service.client.start_session()
    budget = Budget(SHORT) if source == "Budget" else nullcontext()
    with outage(service, "conflicts"), expires(), budget:
        await done(session.with_transaction(service.api.function(insert)))
    await done(session.end_session())


async def test_deadline_limits_only_what_the_server_may_stop(store):
    orders = store.orders(socketTimeoutMS=None)
    with Budget(60):
        await done(orders.update_one({}, {"$inc": {"n": 1}}))
        await done(orders.update_many({}, {"$inc": {"n": 1}}))
        await done(orders.find_one(max_time_ms=77_000))
    await done(orders.find_one())
    injected, *others = (command.get("maxTimeMS") for command in store.log.commands())
    assert 0 < injected < 57_000
    assert others == [None, 77_000, None]


async def test_socket_timeout_still_applies_within_a_deadline(store):
    orders = store.orders(socketTimeoutMS=200, retry_ms=0)
    store.proxy.arm(command="insert", mode="drop_reply", times=10)
    with expires(), Budget(60):
        await done(orders.insert_one({}))


async def test_nothing_is_sent_after_the_deadline(store):
    orders = store.orders()
    await done(orders.find_one())
    with expires() as caught, Budget(0):
        await done(orders.insert_one({}))
    assert "nothing was sent" in str(caught.value.__notes__)
    assert store.log.sends("insert") == 0
