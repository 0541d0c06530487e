"""The poll interval is shared by the work: a bulk write gets a share for each operation."""

from contextlib import nullcontext, suppress

import pytest
from pymongo import InsertOne, UpdateOne
from pymongo.errors import PyMongoError

from saferetry._base import clock
from saferetry._client.poll_budget.call_deadline import deadline_for
from saferetry.kafka import Budget, PollBudget
from tests.client.poll_budget.outages import expires, outage, recover
from tests.support import PATIENCE, fail_command
from tests.support.clock import shorten_backoff
from tests.support.driving import done
from tests.support.store import retry_in_caller

RECORDS = 500  # 0.27 s are kept for each
RESERVE = 135  # seconds
SLOW_MS = 1_000


def use_poll_settings(service, monkeypatch, interval_ms: int = 300_000) -> None:
    monkeypatch.setenv("SAFERETRY_MAX_POLL_INTERVAL_MS", str(interval_ms))
    monkeypatch.setenv("SAFERETRY_MAX_POLL_RECORDS", str(RECORDS))
    service.connect(socketTimeoutMS=0)


@pytest.fixture(params=["settings", "PollBudget", "block"])
async def poll(request, service, monkeypatch):
    """Begins a poll of 500 messages, and returns the context for its work.

    By default an earlier call has used up the reserve, so that the work has only its own time.
    """
    if request.param == "settings":
        use_poll_settings(service, monkeypatch)
    await done(service.db.command("ping"))
    service.plain_db.c.insert_many({"_id": number, "n": 0} for number in range(RECORDS))
    budget = PollBudget(300_000, RECORDS, clock=lambda: clock.monotonic())  # noqa: PLW0108 - replaced below

    def begin(*, has_reserve: bool = False):
        if request.param != "settings":
            budget.start(RECORDS)
        if not has_reserve:
            with deadline_for(service.client):
                monotonic = clock.monotonic
                monkeypatch.setattr(clock, "monotonic", lambda: monotonic() + RESERVE + 0.27)
        return budget() if request.param == "block" else nullcontext()

    return begin


def slow(service, *commands: str, milliseconds: int = SLOW_MS):
    return fail_command(
        service.plain_db.client,
        app_name=service.app.name,
        commands=commands,
        blockConnection=True,
        blockTimeMS=milliseconds,
    )


def increments(**options) -> list[UpdateOne]:
    return [UpdateOne({"_id": number}, {"$inc": {"n": 1}}, **options) for number in range(RECORDS)]


@pytest.mark.parametrize("is_decorated", [False, True])
async def test_call_for_one_message_sits_out_an_election(driven_clock, service, poll, is_decorated):
    async def write(key: str) -> None:
        await service.insert(key)

    service.proxy.arm(command="insert", on_hit=lambda: driven_clock.advance(12))
    with poll(has_reserve=True):
        await done((service.once()(write) if is_decorated else write)("k"))
    assert service.proxy.hits == 1
    assert "k" in service.stored()


async def test_slow_bulk_write_of_a_whole_poll_is_applied_once(service, poll):
    with slow(service, "update"), poll():
        errors = await retry_in_caller(lambda: service.db.c.bulk_write(increments()))
    assert errors == []
    assert service.stored("n") == [1] * RECORDS


async def test_slow_insert_many_has_a_share_for_each_document(service, poll):
    with slow(service, "insert"), poll():
        await done(service.db.new.insert_many({} for _ in range(RECORDS)))
    assert len(service.stored(collection="new")) == RECORDS


async def test_slow_client_bulk_write_has_a_share_for_each_operation(service, poll):
    if await service.lacks_client_bulk_write():
        return
    with slow(service, "bulkWrite"), poll():
        await done(service.client.bulk_write(increments(namespace=service.db.c.full_name)))
    assert service.stored("n") == [1] * RECORDS


async def test_shares_cover_all_commands_of_a_bulk_write(service, poll):
    with slow(service, "insert", "update"), poll():
        await done(service.db.c.bulk_write([InsertOne({"n": 1}), *increments()]))
    assert service.stored("n") == [1] * (RECORDS + 1)


@pytest.mark.usefixtures("driven_clock")
async def test_bulk_write_extends_the_share_of_its_decorated_call(service, poll):
    @service.once(timeout=60)
    async def handle(key: str, count: int) -> None:
        await done(service.db.c.bulk_write(increments()[:count] or [InsertOne({"n": 1})]))

    with Budget(60):  # the first call of an app also prepares its records
        await done(handle("first", 0))
    with slow(service, "update"), poll():
        await done(handle("second", RECORDS))
    assert service.stored("n") == [1] * (RECORDS + 1)


@pytest.mark.parametrize("limit", ["timeout", "nested timeout", "Budget"])
async def test_bulk_write_extends_no_explicit_limit(service, poll, limit):
    @service.once(**({} if limit == "Budget" else {"timeout": 0.8}))
    async def write(key: str) -> None:
        await done(service.db.c.bulk_write(increments()))

    @service.once()
    async def outer(key: str) -> None:
        await done(write(key))

    handle = outer if limit == "nested timeout" else write
    service.proxy.arm(command="update", mode="drop_reply", times=100)
    with expires(), poll(), Budget(0.8) if limit == "Budget" else nullcontext():
        await done(handle("k"))
    recover(service)
    assert service.stored("n") == [0] * RECORDS


async def test_bulk_write_does_not_revive_a_deadline_that_has_stopped_a_write(service, poll):
    @service.once()
    async def handle(key: str) -> None:
        await done(service.sleep(0.6))
        with suppress(PyMongoError):
            await service.insert("late", "other")
        await done(service.db.c.bulk_write(increments()))

    with expires(), poll():
        await done(handle("k"))
    recover(service)
    assert service.stored("n") == [0] * RECORDS


@pytest.mark.parametrize("source", ["settings", "PollBudget"])
async def test_callers_retries_of_a_bulk_write_share_one_interval(
    service, monkeypatch, driven_clock, source
):
    def write():
        return service.db.new.insert_many({"_id": n} for n in range(RECORDS))

    if source == "settings":
        use_poll_settings(service, monkeypatch)
    await done(service.db.command("ping"))
    if source == "PollBudget":
        PollBudget(300_000, RECORDS, clock=driven_clock.monotonic).start()
    # The first send uses up all the time that the interval has for work.
    service.proxy.arm(command="insert", times=100, on_hit=lambda: driven_clock.advance(270))
    errors = await retry_in_caller(write, attempts=4)
    assert errors[1:] == ["DeadlineExceededError"] * 3
    assert service.log.sends("insert") == 1


@pytest.mark.deadline_may_pass_first
async def test_failing_bulk_writes_of_single_messages_share_one_interval(
    service, monkeypatch, driven_clock
):
    use_poll_settings(service, monkeypatch)

    @service.once()
    async def handle(key: str) -> None:
        await done(service.db.new.insert_many({} for _ in range(50)))

    with Budget(PATIENCE):  # the first call of an app also prepares its records
        await done(handle("first"))
    shorten_backoff(monkeypatch, 300)  # so each call's first pause lasts until its deadline
    began = driven_clock.now
    with outage(service, "conflicts"):
        for number in range(12):
            with pytest.raises(PyMongoError):
                await done(handle(str(number)))
    assert 200 < driven_clock.now - began <= 270 + 12 * 0.27
