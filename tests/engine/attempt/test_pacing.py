"""A handler's retries are paced like any other, but never while it may hold locks."""

import asyncio
from contextlib import ExitStack, suppress
from unittest import mock

import pytest
from pymongo.errors import DuplicateKeyError, PyMongoError

import saferetry
from saferetry._client.retry.pacing import Pacer
from saferetry._engine.transaction.cleanup import SessionCleanup
from tests.support import hold_updates, running
from tests.support.clock import shorten_backoff
from tests.support.crowd import CALLS, NOT_REPLICATED, REJECTED, crowd
from tests.support.driving import done
from tests.support.service import async_only

__all__ = ["crowd"]

pytestmark = pytest.mark.extended

INCREMENT = {"$inc": {"n": 1}}
LOCK_TIMEOUT = 24
NOT_WRITABLE_PRIMARY = 10107


async def incrementing(service):
    """Return a function that calls a handler, which has already made its first call."""
    service.plain_db.c.insert_many([{"_id": number, "n": 0} for number in range(CALLS)])

    @service.once()
    async def handle(key):
        await done(service.db.c.update_one({"_id": key}, INCREMENT))

    async def call(number):
        await done(handle(number))

    await call(-1)
    return call


@pytest.fixture
def short_waits(crowd, monkeypatch):
    """Let a call that is wrongly paced go on, so that the test fails by its assertion."""
    shorten_backoff(monkeypatch, 0.5, "PACED_CALL")


@pytest.fixture
def failed_kills(monkeypatch):
    """Keep every session from being killed, so that its transaction stays open."""
    monkeypatch.setattr(SessionCleanup, "_kill", mock.Mock(side_effect=PyMongoError))


@async_only
async def test_call_that_is_cancelled_during_a_retry_resumes_no_other(service, crowd, monkeypatch):
    call = await incrementing(service)
    resume_next = mock.Mock()
    monkeypatch.setattr(Pacer, "resume_next", resume_next)
    service.log.clear()
    with crowd.failing("update", errorCode=LOCK_TIMEOUT):
        task = asyncio.create_task(call(0))
        await service.wait_until(lambda: crowd.waits)
    with hold_updates(service.plain_db.client, service.db.c.full_name, interruptible=True):
        crowd.leave_unpaced(1)
        await service.wait_until(lambda: running(service.plain_db.client, service.app.name))
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
    resume_next.assert_not_called()


async def test_statements_wait_if_the_server_is_not_the_primary(service, crowd):
    call = await incrementing(service)

    async def direct():
        try:
            await service.wait_until(
                lambda: len(crowd.waits) >= CALLS or service.log.sends("update") > 2 * CALLS
            )
            assert service.log.sends("update") <= 2 * CALLS  # some tries end with the pool
        finally:
            end_fault()

    service.log.clear()
    with crowd.failing("update", errorCode=NOT_WRITABLE_PRIMARY) as end_fault:
        await crowd.run(call, direct)
    assert service.stored("n") == [1] * CALLS


@pytest.mark.parametrize(
    "fault", [REJECTED, {"errorCode": LOCK_TIMEOUT}], ids=["client", "handler"]
)
async def test_lookups_of_the_record_wait_whoever_retries_them(service, crowd, fault):
    await crowd.run_until_paced(await incrementing(service), "find", tries=2, **fault)
    assert service.stored("n") == [1] * CALLS


@pytest.mark.usefixtures("replay_disabled")
async def test_reruns_wait(service, crowd):
    call = await incrementing(service)
    await crowd.run_until_paced(call, "insert", tries=2, errorCode=LOCK_TIMEOUT)
    assert service.stored("n") == [1] * CALLS


@pytest.mark.parametrize(("options", "tries"), [({}, 4), ({"timeoutMS": 600_000}, 3)])
async def test_commits_wait_once_they_lack_only_replication(service, crowd, options, tries):
    service.connect(**options)
    call = await incrementing(service)
    await crowd.run_until_paced(call, "commitTransaction", tries, **NOT_REPLICATED)
    assert service.stored("n") == [1] * CALLS
    assert service.runs == 1 + CALLS


@pytest.mark.usefixtures("short_waits")
@pytest.mark.parametrize("options", [{}, {"timeoutMS": 600_000}])
async def test_rejected_commit_keeps_its_transaction_and_does_not_wait(service, crowd, options):
    service.connect(**options)
    call = await incrementing(service)
    service.log.clear()
    with crowd.failing("commitTransaction", times=10, **REJECTED):
        await call(0)
    assert not crowd.waits
    assert service.log.sends("update") == 1


@pytest.mark.usefixtures("short_waits", "failed_kills")
@pytest.mark.parametrize("command", ["insert", "commitTransaction"])
async def test_call_with_an_open_transaction_does_not_wait(service, crowd, command):
    call = await incrementing(service)
    with crowd.failing(command, times=8, closeConnection=True):
        await call(0)
    assert not crowd.waits
    assert sum(service.stored("n")) == 1


@pytest.mark.usefixtures("short_waits")
async def test_write_outside_an_open_transaction_does_not_wait(service, crowd):
    @service.once()
    async def handle(key):
        await service.insert(key)
        with saferetry.outside_transaction():
            await done(service.db.audit.update_one({}, INCREMENT, upsert=True))

    with crowd.failing("update", times=6, **REJECTED):
        await done(handle("key"))
    assert not crowd.waits
    assert service.stored("n", "audit") == [1]


@pytest.mark.usefixtures("short_waits")
async def test_lookup_after_a_slow_statement_does_not_wait(service, crowd, monkeypatch):
    monkeypatch.setattr("saferetry._engine.transaction.transaction._SLOW_STATEMENT", 0)

    @service.once()
    async def handle(key):
        with suppress(DuplicateKeyError):  # so that the next statement restarts the transaction
            for _ in range(2):
                await done(service.db.c.insert_one({"_id": 0}))
        with saferetry.outside_transaction():
            fault = {"namespace": service.records.full_name, **REJECTED}
            stack.enter_context(crowd.failing("find", times=6, **fault))
        await service.insert(key)

    with ExitStack() as stack:
        await done(handle("key"))
    assert service.log.sends("find") == 1 + 7
    assert not crowd.waits


@pytest.mark.usefixtures("short_waits")
async def test_call_that_has_its_turn_at_a_document_does_not_wait(service, crowd):
    call = await incrementing(service)
    service.log.clear()

    async def direct():
        await service.wait_until(lambda: service.log.sends("update") > 1)
        with crowd.failing("update", errorCode=LOCK_TIMEOUT):
            sends = service.log.sends("update")
            await service.wait_until(lambda: service.log.sends("update") > sends + 3)
            assert not crowd.waits

    with crowd.failing("update", errorCode=112):  # a write conflict
        await crowd.run(call, direct, calls=1)
