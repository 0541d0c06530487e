"""Calls with different idempotency keys that write to the same document."""

from typing import Any

import pymongo
import pytest

from tests.support import PATIENCE
from tests.support.clock import DrivenClock
from tests.support.driving import done
from tests.support.service import Service


@pytest.fixture(autouse=True)
def long_contention_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a short retry budget from limiting the whole test, which a busy machine slows down."""
    monkeypatch.setattr("saferetry._engine.transaction.budget._MAX_EXTENSION", 1_000)


async def increment_total(service: Service) -> None:
    """Increment a counter in a document that all calls share."""
    await done(service.db.totals.update_one({"_id": 1}, {"$inc": {"n": 1}}, upsert=True))


async def test_conflicting_handlers_that_consume_their_arguments_lose_no_writes(service):
    @service.once(lambda message: message["key"])
    async def handle(message: dict[str, Any]) -> None:
        while message["lines"]:
            await service.insert(f"{message['key']}/{message['lines'].pop()}")
            await increment_total(service)

    for first in range(0, 16, 4):
        await service.call_concurrently(
            handle, *({"key": key, "lines": [1, 2, 3]} for key in range(first, first + 4))
        )
    assert len(service.stored()) == 48
    assert service.stored("n", "totals") == [48]


async def test_write_conflict_does_not_rerun_the_handler(service):
    service.plain_db.totals.insert_one({"_id": 1, "n": 0})

    @service.once()
    async def handle(key: int) -> None:
        # Simulate a call to a slow external service.
        await done(service.sleep(0.02))
        await increment_total(service)
        await done(service.sleep(0.06))

    await service.call_concurrently(handle, *range(8))
    assert service.stored("n", "totals") == [8]
    assert service.runs == 8


async def test_contention_that_exceeds_the_retry_budget_fails_no_call(service, monkeypatch):
    # Only the handlers move this clock. A call that backs off waits in real time.
    work_clock = DrivenClock()
    monkeypatch.setattr("saferetry._base.clock.monotonic", work_clock.monotonic)
    service.connect(handler_retry_ms=300)

    @service.once()
    async def handle(key: int) -> None:
        await service.insert(key)
        # A write conflict must not be attributed to this timeout.
        with pymongo.timeout(PATIENCE):
            await increment_total(service)
        await done(service.sleep(0.1))
        work_clock.advance(0.1)

    await service.call_concurrently(handle, *range(8))
    assert service.stored("n", "totals") == [8]
