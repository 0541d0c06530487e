"""Deadlines for code that only swaps the import."""

from contextlib import nullcontext

import pytest
from pymongo.errors import AutoReconnect

from saferetry.kafka import Budget, PollBudget
from tests.client.poll_budget.outages import SHORT, expires, outage, recover, set_poll_limits
from tests.support import Fault
from tests.support.driving import done

pytestmark = pytest.mark.both_runners


@pytest.mark.deadline_may_pass_first
@pytest.mark.parametrize("kind", ["closed connections", "silence"])
@pytest.mark.parametrize("source", ["PollBudget", "settings"])
async def test_operation_ends_within_its_poll(service, monkeypatch, source, kind):
    if source == "settings":
        set_poll_limits(monkeypatch, interval_ms=600, records=1000)
    service.connect(socketTimeoutMS=0)
    await done(service.db.command("ping"))
    budget = PollBudget(600, 1000)
    with outage(service, kind), expires():
        if source == "PollBudget":
            budget.start()
        await service.insert(1)
    budget.stop()


@pytest.mark.deadline_may_pass_first
async def test_deadline_shortens_the_clients_timeout(service):
    service.connect(timeoutMS=30_000)
    await service.insert(1)
    with outage(service, "silence"), expires(), Budget(SHORT):
        await service.insert(2)


@pytest.mark.deadline_may_pass_first
@pytest.mark.parametrize("source", ["Budget", "settings"])
async def test_deadline_ends_the_applications_with_transaction(service, monkeypatch, source):
    async def insert(session) -> None:
        await done(service.db.c.insert_one({}, session=session))

    if source == "settings":
        set_poll_limits(monkeypatch, interval_ms=2_000, records=300)
        service.connect()
    session = service.client.start_session()
    budget = Budget(SHORT) if source == "Budget" else nullcontext()
    with outage(service, "conflicts"), expires(), budget:
        await done(session.with_transaction(service.api.function(insert)))
    await done(session.end_session())


@pytest.mark.deadline_may_pass_first
async def test_settings_limit_the_abort_of_a_transaction_block(service, monkeypatch):
    set_poll_limits(monkeypatch, interval_ms=3_000, records=3)
    service.connect(socketTimeoutMS=15_000)
    session = service.client.start_session()

    async def write() -> None:
        await done(service.db.c.insert_one({}, session=session))
        service.proxy.arm(mode="silent")
        await done(service.db.c.insert_one({}, session=session))

    await done(service.db.command("ping"))
    try:
        with expires():
            block = await done(session.start_transaction())
            if service.api.is_async:
                async with block:
                    await write()
            else:
                with block:
                    await write()
    finally:
        recover(service)
    assert not session.in_transaction


@pytest.mark.deadline_may_pass_first
async def test_settings_limit_whatever_is_not_exempt(service, monkeypatch):
    set_poll_limits(monkeypatch, interval_ms=600, records=1000)
    service.connect(socketTimeoutMS=15_000)
    await done(service.db.command("ping"))
    with outage(service, "silence"), expires():
        await done(service.db.list_collection_names())


async def test_settings_spare_what_is_long_by_design(store, monkeypatch):
    set_poll_limits(monkeypatch, interval_ms=1, records=1000)
    orders = store.orders()
    database = orders.database
    with expires():
        await done(orders.find_one({"$where": "sleep(100) || true"}))
    assert (await done(database.command("count", store.name)))["n"] == 3
    cursor = await done(database.cursor_command({"find": store.name, "batchSize": 1}))
    assert len(await done(cursor.to_list())) == 3
    await done(orders.drop_index(await done(orders.create_index("n"))))
    created = await done(database.create_collection(f"{store.name}_new", check_exists=False))
    await done(created.rename(f"{store.name}_renamed"))
    await done(database.drop_collection(f"{store.name}_renamed"))


async def test_with_transaction_in_a_handler_ends_at_the_deadline(service):
    async def update(session) -> None:
        nonlocal callbacks
        callbacks += 1
        assert callbacks < 10
        await done(service.db.c.update_one({"_id": 1}, {"$inc": {"n": 1}}, session=session))

    @service.once(timeout=1)
    async def handle(key: str) -> None:
        session = service.client.start_session()
        try:
            await done(session.with_transaction(service.api.function(update)))
        finally:
            await done(session.with_transaction(service.api.function(update)))

    callbacks = 0
    service.plain_db.c.insert_one({"_id": 1, "n": 0})
    with service.plain_db.client.start_session() as rival, rival.start_transaction():
        service.plain_db.c.update_one({"_id": 1}, {"$set": {"locked": True}}, session=rival)
        with expires():
            await done(handle("k"))
    recover(service)
    assert callbacks <= 2
    assert service.stored("n") == [0]


async def test_socket_timeout_extends_the_retries_only_after_a_timeout(store):
    orders = store.orders(socketTimeoutMS=10_000, serverSelectionTimeoutMS=1_000)
    with store.fail("find", closeConnection=True), expires() as caught:
        await done(orders.find_one())
    assert isinstance(caught.value, AutoReconnect)


@pytest.mark.parametrize("second_fault", ["drop_reply", "close"])
async def test_command_that_has_timed_out_is_retried_beyond_a_short_budget(store, second_fault):
    faults = iter([Fault("drop_reply"), Fault(second_fault)])
    orders = store.orders(socketTimeoutMS=2_000, retry_ms=500)
    store.proxy.follow(lambda command, _: next(faults, None) if command == "update" else None)
    await done(orders.update_one({"_id": 1}, {"$inc": {"n": 1}}))
    assert store.log.sends("update") >= 3
    assert store.values() == [0, 1, 0]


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
