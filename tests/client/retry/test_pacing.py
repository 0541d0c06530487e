"""Calls that fail in the same way wait for each other, and none fails for that."""

import asyncio
from contextlib import nullcontext

import pymongo
import pytest
from pymongo.errors import (
    AutoReconnect,
    InvalidOperation,
    OperationFailure,
    ServerSelectionTimeoutError,
)

import saferetry
from saferetry._base.error_codes import Fault
from saferetry._base.steps import Sleep
from saferetry._client.retry import pacing
from saferetry._client.retry.guard import abandoned
from saferetry._client.retry.pacing import PacedCall, Pacer
from tests.support import PATIENCE, hold_inserts, hold_updates
from tests.support.clock import shorten_backoff
from tests.support.crowd import CALLS, REJECTED, crowd
from tests.support.driving import done
from tests.support.service import async_only, service

__all__ = ["crowd", "service"]

pytestmark = pytest.mark.extended

INCREMENT = {"$inc": {"n": 1}}
LONG_MS = 600_000
PATIENCE_MS = int(1000 * PATIENCE)


@pytest.fixture
def increment(service):
    async def increment(number, collection="c"):
        await done(service.db[collection].update_one({"_id": number}, INCREMENT, upsert=True))

    return increment


async def test_rejected_writes_wait_after_the_drivers_retry(service, crowd, increment):
    await crowd.run_until_paced(increment, "update", tries=2, **REJECTED)
    assert service.stored("n") == [1] * CALLS


async def test_rejected_reads_wait_after_the_drivers_retry(service, crowd):
    service.plain_db.c.insert_one({"_id": 1})

    async def read(_number):
        return await done(service.db.c.find_one())

    assert await crowd.run_until_paced(read, "find", tries=2, **REJECTED) == [{"_id": 1}] * CALLS


@pytest.mark.parametrize("limit", ["timeoutMS", "pymongo.timeout"])
async def test_drivers_retries_under_a_timeout_wait(service, crowd, increment, limit):
    if limit == "timeoutMS":
        service.connect(timeoutMS=LONG_MS)

    async def call(number):
        with nullcontext() if limit == "timeoutMS" else pymongo.timeout(LONG_MS / 1000):
            await increment(number)

    await crowd.run_until_paced(call, "update", tries=2, **REJECTED)
    assert service.stored("n") == [1] * CALLS


async def test_reads_in_the_applications_sessions_wait_under_a_timeout(service, crowd):
    service.connect(timeoutMS=LONG_MS)

    async def read(_number):
        session = service.client.start_session()
        await done(service.db.c.find_one(session=session))
        await done(session.end_session())

    await crowd.run_until_paced(read, "find", tries=2, **REJECTED)


async def test_refused_connections_concern_all_collections(service, crowd, increment, monkeypatch):
    shorten_backoff(monkeypatch, 0.2, "OPERATION")  # so that the calls meet
    crowd.leave_unpaced(1)
    is_refusing = []

    async def call(number):
        if number == CALLS:  # occupies the only connection
            await service.insert("held", "held")
            return
        await service.wait_until(lambda: is_refusing)
        await increment(number, f"c{number}")

    async def direct():
        try:
            await service.wait_until(lambda: service.log.sends("insert"))
            service.proxy.arm(mode="refuse_new")
            is_refusing.append(True)
            await service.wait_until(lambda: len(crowd.waits) == CALLS)
        finally:
            service.proxy.recover()
            release()

    service.connect(socketTimeoutMS=0)
    with hold_inserts(service.plain_db.client, service.db.held.full_name) as release:
        await crowd.run(call, direct, calls=CALLS + 1)
    assert [service.stored("n", f"c{number}") for number in range(CALLS)] == [[1]] * CALLS


@pytest.mark.parametrize(
    ("collection", "fault"),
    [("other", REJECTED), ("c", {**REJECTED, "errorCode": 89}), ("c", {"closeConnection": True})],
    ids=["another collection", "another error", "a closed connection"],
)
async def test_call_that_fails_in_another_way_does_not_wait(
    service, crowd, increment, collection, fault
):
    async def direct():
        await crowd.expect_tries("update", 2)
        crowd.leave_unpaced(1)
        with crowd.failing("update", times=4, **fault):
            await increment("single", collection)
        assert len(crowd.waits) == CALLS

    with crowd.failing("update", **REJECTED):
        await crowd.run(increment, direct)


async def test_first_try_and_first_retry_do_not_wait(service, crowd, increment):
    async def direct():
        await crowd.expect_tries("update", 2)
        with crowd.failing("update", times=1, **REJECTED):
            await increment("single")
        assert len(crowd.waits) == CALLS

    with crowd.failing("update", **REJECTED):
        await crowd.run(increment, direct)


@pytest.mark.parametrize("options", [{}, {"timeoutMS": LONG_MS}], ids=["budget", "timeoutMS"])
async def test_call_that_gets_through_resumes_all_others(
    service, crowd, increment, monkeypatch, options
):
    service.connect(**options)

    async def direct():
        await crowd.expect_tries("update", 2)
        shorten_backoff(monkeypatch, 0, "PACED_CALL")  # for the next call alone
        with crowd.failing("update", times=2, **REJECTED):
            await increment(CALLS)
        await service.wait_until(lambda: len(service.stored()) == CALLS + 1)

    with crowd.failing("update", **REJECTED):
        await crowd.run(increment, direct)
    assert service.log.sends("update") == 3 * (CALLS + 1)


async def test_write_with_an_unknown_outcome_gets_a_last_try(
    service, crowd, increment, driven_clock
):
    async def direct():
        await service.wait_until(lambda: crowd.waits)
        assert service.log.sends("update") == 2
        driven_clock.advance(19.5)
        await service.wait_until(lambda: service.log.sends("update") == 3)

    service.proxy.arm(command="update", times=2)
    await crowd.run(increment, direct, calls=1)
    assert service.stored("n") == [1]


async def test_long_pause_does_not_extend_the_budget_as_a_timeout_would(
    service, crowd, increment, driven_clock
):
    service.connect(socketTimeoutMS=10_000)  # three of these outlast the budget

    async def fail(number):
        with pytest.raises(OperationFailure):
            await increment(number)
        return driven_clock.now

    async def direct():
        await service.wait_until(lambda: crowd.waits)
        driven_clock.advance(19.5)
        await service.wait_until(lambda: len(crowd.waits) == 2)

    started = driven_clock.now
    with crowd.failing("update", **REJECTED):
        (ended,) = await crowd.run(fail, direct, calls=1)
    assert ended - started == pytest.approx(20)


async def test_paced_call_raises_the_servers_error_at_its_timeout(service, crowd, monkeypatch):
    def let_time_run_out(*_args, **_kwargs):
        pymongo._csot.DEADLINE.set(0.0)
        yield Sleep(0)

    monkeypatch.setattr(Pacer, "back_off", let_time_run_out)
    with (
        crowd.failing("update", **REJECTED),
        pymongo.timeout(PATIENCE),
        pytest.raises(OperationFailure) as raised,
    ):
        await done(service.db.c.update_one({}, INCREMENT))
    assert raised.value.code == REJECTED["errorCode"]
    assert service.log.sends("update") == 2


@async_only
async def test_paced_call_can_be_cancelled(service, crowd, increment):
    with crowd.failing("update", **REJECTED):
        task = asyncio.create_task(increment(0))
        await service.wait_until(lambda: crowd.waits)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
    assert not any(service.client._saferetry.pacer._waiting.values())


@pytest.mark.usefixtures("patient_handshakes")
async def test_repeats_wait_between_their_lookups_of_a_running_copy(service, crowd, monkeypatch):
    monkeypatch.setattr(abandoned, "copies", {})
    service.plain_db.c.insert_many([{"_id": number} for number in range(CALLS)])
    service.connect(socketTimeoutMS=500)

    async def repeat(number):
        arguments = ({"_id": number}, {"$set": {"state": "closed"}})
        with pytest.raises(AutoReconnect):
            await done(service.db.c.update_many(*arguments))
        with pymongo.timeout(PATIENCE):
            await done(service.db.c.update_many(*arguments))

    async def direct():
        try:
            await crowd.expect_tries("aggregate", 2)
        finally:
            release()

    with hold_updates(service.plain_db.client, service.db.c.full_name) as release:
        await crowd.run(repeat, direct)
    assert service.stored("state") == ["closed"] * CALLS


@pytest.mark.parametrize("is_handler", [False, True], ids=["operation", "statement"])
async def test_call_that_gets_a_connection_resumes_others_before_its_command_ends(
    service, crowd, increment, monkeypatch, is_handler
):
    async def insert(key):
        if key == "slow":
            await service.wait_until(lambda: may_begin)
        await service.insert(key, key)

    slow_call = service.once()(insert) if is_handler else insert
    limit = 2 * PATIENCE_MS  # so that no last try comes first
    monkeypatch.setenv("SAFERETRY_RETRY_MS", str(limit))
    service.connect(socketTimeoutMS=0, serverSelectionTimeoutMS=limit, handler_retry_ms=limit)
    await done(slow_call("first"))
    may_begin = []

    async def call(number):
        if number == 0:  # occupies the only connection
            await service.wait_until(lambda: service.runs == 2 * is_handler)
            await service.insert("held", "held")
        elif number == 1:
            await done(slow_call("slow"))
        else:
            await service.wait_until(lambda: crowd.waits)
            await increment(number)

    async def direct():
        try:
            await service.wait_until(lambda: service.log.sends("insert") == 1)
            service.proxy.arm(mode="refuse_new")
            may_begin.append(True)
            await service.wait_until(lambda: len(crowd.waits) == 3)
            service.proxy.recover()
            service.client._saferetry.pacer.resume_next(pacing._Scope(Fault.OVERLOAD, None, ""), 1)
            await service.wait_until(lambda: len(service.stored()) == 2)
        finally:
            service.proxy.recover()
            release()

    service.log.clear()
    with hold_inserts(service.plain_db.client, "") as release:
        await crowd.run(call, direct, calls=4)


@pytest.mark.parametrize("kind", ["operation", "session", "lookup"])
async def test_closing_the_client_ends_the_paced_calls(service, crowd, kind):
    service.connect(timeoutMS=2 * PATIENCE_MS)

    async def read(key):
        session = service.client.start_session() if kind == "session" else None
        await done(service.db.c.find_one(session=session))

    work = service.once()(read) if kind == "lookup" else read

    async def call(number):
        with pytest.raises(InvalidOperation):
            await done(work(number))
        ended.append(number)

    async def direct():
        await service.wait_until(lambda: len(crowd.waits) >= CALLS)
        await done(service.client.close())
        await service.wait_until(lambda: len(ended) == CALLS)

    ended = []
    with crowd.failing("find", **REJECTED):
        await crowd.run(call, direct)


async def test_srv_client_that_the_driver_has_left_open_keeps_its_pacing(api):
    client = api.client("mongodb+srv://cluster.example.test", connect=False)
    await done(client.close())
    assert client._saferetry.pacer.is_closed == client._closed


class Simulation:
    """Calls that always fail at once, on the driven clock."""

    def __init__(self, driven_clock, error, own_wait=0.5):
        self._own_wait = own_wait
        self._clock = driven_clock
        self._error = error
        self._pacer = Pacer()
        self._client = saferetry.MongoClient(connect=False)
        self._calls = {}  # each with the time at which it goes on
        self.retries = []  # the seconds that the call had left at each

    def add(self, budget):
        self._calls[self._call(self._clock.now + budget)] = self._clock.now

    def _call(self, ends):
        pace = PacedCall(self._pacer, self._client)

        def remaining():
            return ends - self._clock.now

        while remaining() > 0:
            yield from pace.pause(
                Sleep(min(self._own_wait, remaining())), self._error, "shop.c", remaining
            )
            self.retries.append(remaining())

    def run(self, seconds):
        ends = self._clock.now + seconds
        while self._calls and min(self._calls.values()) <= ends:
            call = min(self._calls, key=self._calls.get)
            self._clock.now = self._calls.pop(call)
            if (step := next(call, None)) is not None:
                wait = step.seconds if isinstance(step, Sleep) else step.args[0]
                self._calls[call] = self._clock.now + max(wait, 1e-6)
        self._clock.now = ends


@pytest.mark.parametrize("calls", [100, 500])
def test_rate_of_retries_does_not_depend_on_the_number_of_calls(driven_clock, calls):
    simulation = Simulation(driven_clock, AutoReconnect())
    for _ in range(calls):
        simulation.add(budget=1_000)
    simulation.run(20)
    assert 7 <= len(simulation.retries) / 20 <= 18


def test_calls_that_have_caused_no_load_are_not_paced(driven_clock):
    simulation = Simulation(driven_clock, ServerSelectionTimeoutError())
    for _ in range(100):
        simulation.add(budget=1_000)
    simulation.run(1)
    assert len(simulation.retries) == 200


@pytest.mark.parametrize(("budget", "reserve"), [(20, 1), (0.4, 0.2)])
def test_each_call_has_one_last_try_and_ends_with_its_time(
    driven_clock, monkeypatch, budget, reserve
):
    shorten_backoff(monkeypatch, 1_000, "PACED_CALL")
    simulation = Simulation(driven_clock, AutoReconnect(), own_wait=0.01)
    for _ in range(100):
        simulation.add(budget)
    for _ in range(100):
        simulation.add(budget=1_000)  # keep the others from ever being nearly alone
    simulation.run(budget + 1)
    assert simulation.retries == pytest.approx([reserve] * 100 + [0] * 100, abs=1e-3)


def test_call_that_has_had_its_last_try_is_resumed_first():
    pacer = Pacer()
    urgency = [False] * 20 + [True]
    calls = [
        pacer.back_off("shop.c", Sleep(0), lambda: 60, is_async=False, is_urgent=is_urgent)
        for is_urgent in urgency
    ]
    for call in calls:
        next(call)
    pacer.resume_next("shop.c")
    assert next(calls[-1], None) is None
    assert next(calls[-2], None) is not None


def waiting_calls(pacer, error, count):
    """Return calls that have begun to pause. Their next step is None once they are resumed."""
    client = saferetry.MongoClient(connect=False)
    calls = [PacedCall(pacer, client).pause(Sleep(0), error, "shop.c") for _ in range(count)]
    for call in calls:
        next(call)
    return calls


def test_success_resumes_few_after_overload_and_many_after_any_other_failure(driven_clock):
    pacer = Pacer()
    errors = [OperationFailure("overloaded", 462), OperationFailure("rejected", 262)]
    crowds = [waiting_calls(pacer, error, 100) for error in errors]
    successful = PacedCall(pacer, saferetry.MongoClient(connect=False))
    for error in errors:
        list(successful.pause(Sleep(0), error, "shop.c", may_wait=False))
    successful.resume_others()
    assert [sum(next(call, None) is None for call in calls) for calls in crowds] == [2, 50]
