"""Fixtures and helpers for the tests of timers on a worker."""

import pytest

from saferetry import events
from saferetry._base.steps import run, run_async
from saferetry._worker.outbox.calls.queue import CallQueue
from saferetry._worker.registry import registry_of
from tests.support.clock import shorten_backoff

HOUR = 3_600


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    shorten_backoff(monkeypatch, 0.01, "AFTER_COMMIT_CALL", "CALL_QUEUE")
    monkeypatch.setattr("saferetry._worker.outbox.calls.workers._POLL_INTERVAL", 0.01)


@pytest.fixture
def outcomes():
    """The kind of each event about a timer."""
    seen = []
    stop = events.listen(lambda event: "timer:" in event.handler and seen.append(event.kind))
    yield seen
    stop()


def server_time(service):
    return service.plain_db.command("hello")["localTime"]


async def steps(service, operation):
    return await run_async(operation) if service.api.is_async else run(operation)


async def claim(service):
    """Return a claimed timer, and a function that makes an attempt at it."""
    registry = registry_of(service.app)
    (function,) = registry.functions.values()
    call = await steps(service, CallQueue(registry.outbox, [function]).claim([function.name]))
    return call, lambda: steps(service, function.call(call, service.client))
