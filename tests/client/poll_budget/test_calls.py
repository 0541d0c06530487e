"""One deadline covers a whole decorated call, and never decides its outcome."""

import asyncio
import time
from contextlib import nullcontext, suppress

import pymongo
import pytest
from pymongo.errors import PyMongoError

from saferetry._base.deadline import active_deadline
from saferetry.errors import ConfigurationError
from saferetry.kafka import Budget
from tests.client.poll_budget.outages import FAULTS, SHORT, TOO_LONG, expires, outage, recover
from tests.support.clock import shorten_backoff
from tests.support.driving import done
from tests.support.handlers import HandlerError
from tests.support.service import async_only, sync_only

GENEROUS = 60.0  # seconds


def leave(seconds: float) -> None:
    """Move the deadline, as slow code would, however long the steps before it have taken."""
    deadline = active_deadline()
    assert deadline is not None
    deadline._expires = time.monotonic() + seconds


@pytest.fixture
def never(service):
    """An `on_failure` that must not be called."""
    failures = []

    async def on_failure(failure) -> None:
        failures.append(failure)

    yield service.api.function(on_failure)
    assert not failures


@pytest.mark.deadline_may_pass_first
@pytest.mark.parametrize("kind", [*FAULTS, "silence"])
async def test_call_ends_at_the_deadline_and_can_be_repeated(service, never, kind):
    service.connect(socketTimeoutMS=0)

    @service.once(on_failure=never)
    async def handle(key: str) -> None:
        with suppress(PyMongoError):
            await done(service.db.c.insert_one({"key": key}))

    await done(handle("first"))
    with outage(service, kind), expires() as caught, Budget(SHORT):
        await done(handle("k"))
    assert "can be repeated" in str(caught.value.__notes__)
    service.connect()
    await done(handle("k"))
    assert service.stored("key") == ["first", "k"]


@pytest.mark.deadline_may_pass_first
@pytest.mark.parametrize("source", ["timeout", "settings"])
async def test_deadline_covers_server_selection(service, monkeypatch, source):
    if source == "settings":
        monkeypatch.setenv("SAFERETRY_MAX_POLL_INTERVAL_MS", "600")
        monkeypatch.setenv("SAFERETRY_MAX_POLL_RECORDS", "100")

    @service.once(**({"timeout": SHORT} if source == "timeout" else {}))
    async def handle(key: str) -> None:
        await service.insert(key)

    with outage(service, "silence"), expires():
        service.connect()
        await done(handle("k"))


@pytest.mark.deadline_may_pass_first
@pytest.mark.parametrize("then", ["raises", "returns", "writes", "has a longer timeout"])
async def test_unconfirmed_outcome_is_neither_success_nor_failure(service, never, then):
    service.connect(socketTimeoutMS=0, handler_retry_ms=1_000)

    @service.once(timeout=GENEROUS, on_failure=never)
    async def handle(key: str) -> None:
        await service.insert(key)
        service.proxy.arm(mode="silent")
        leave(0.05)
        if then == "raises":
            raise HandlerError
        if then != "returns":
            timeout = nullcontext() if then == "writes" else pymongo.timeout(GENEROUS)
            with suppress(PyMongoError), timeout:
                await service.insert("second")

    with expires():
        await done(handle("k"))
    recover(service)
    assert service.stored() == []


async def test_handler_that_overruns_is_not_interrupted_and_releases_its_locks(
    service, monkeypatch
):
    monkeypatch.setattr("saferetry._base.deadline._MAX_CLEANUP", 5.0)

    @service.once(timeout=GENEROUS)
    async def handle(key: str) -> None:
        await service.insert(key)
        leave(-GENEROUS)

    with expires():
        await done(handle("k"))
    recover(service)
    assert service.log.names()[-1] in ("abortTransaction", "killSessions")
    assert (service.runs, service.stored()) == (1, [])


@pytest.mark.parametrize("is_nested", [False, True])
async def test_retry_on_ends_at_the_deadline_without_on_failure(service, never, is_nested):
    @service.once(retry_on=HandlerError, on_failure=never, timeout=SHORT)
    async def handle(key: str) -> None:
        raise HandlerError(key)

    @service.once(timeout=SHORT)
    async def outer(key: str) -> None:
        await done(handle(key))

    started = time.monotonic()
    with pytest.raises((HandlerError, PyMongoError)):
        await done((outer if is_nested else handle)("k"))
    assert time.monotonic() - started < TOO_LONG


@pytest.mark.deadline_may_pass_first
@pytest.mark.parametrize("cause", ["conflicts", "retry_on"])
async def test_nested_timeout_ends_the_enclosing_call_even_if_caught(service, never, cause):
    @service.once(retry_on=HandlerError, on_failure=never, timeout=SHORT)
    async def inner(key: str) -> None:
        if cause == "retry_on":
            raise HandlerError
        with suppress(PyMongoError):
            await service.insert(key)

    @service.once(on_failure=never)
    async def outer(key: str) -> None:
        await done(service.db.c.replace_one({"_id": "outer"}, {}, upsert=True))
        with suppress(Exception):
            await done(inner(key))

    fault = outage(service, cause) if cause in FAULTS else nullcontext()
    with fault, expires() as caught, Budget(2 * TOO_LONG):
        await done(outer("k"))
    assert "can be repeated" in str(caught.value.__notes__)
    assert service.stored() == []


async def test_nested_timeout_does_not_outlast_its_call(service):
    @service.once(timeout=GENEROUS)
    async def inner(key: str) -> None:
        assert active_deadline() is not None
        await service.insert(key)

    @service.once()
    async def outer(key: str) -> None:
        await done(inner(key))
        assert active_deadline() is None

    await done(outer("k"))
    assert service.stored() == ["k"]


@async_only
async def test_task_that_outlives_the_call_has_no_deadline(service):
    has_returned = asyncio.Event()

    async def write_later() -> None:
        await has_returned.wait()
        await service.insert("later")

    with Budget(0):
        task = asyncio.create_task(write_later())
    has_returned.set()
    await task
    assert service.stored() == ["later"]


@pytest.mark.deadline_may_pass_first
@sync_only
async def test_conflicts_extend_the_retry_budget_only_to_the_contention_limit(
    service, driven_clock, monkeypatch
):
    shorten_backoff(monkeypatch, 2.0)
    service.connect(handler_retry_ms=30_000)

    @service.once()
    async def handle(key: str) -> None:
        await service.insert(key)

    with outage(service, "conflicts"), expires():
        handle("k")
    # A rerun that begins just before the limit has one more budget for its statement.
    assert 88 <= sum(driven_clock.waits) <= 122


@sync_only
@pytest.mark.parametrize("seconds", [0, -1, "5", True, float("nan")])
async def test_invalid_timeout_is_refused(service, seconds):
    async def handle(key: str) -> None:
        await service.insert(key)

    with pytest.raises(ConfigurationError, match="positive number of seconds"):
        service.once(timeout=seconds)(handle)
