"""A deployment that adds `key=` parks every old timer, which must not flood the worker's log."""

import logging
from collections import Counter

import pytest

from saferetry import App
from saferetry._base import log_limit
from tests.support.driving import done
from tests.support.service import sync_only
from tests.worker.outbox.running import committing, pending, running
from tests.worker.outbox.timers import HOUR, outcomes, short_pauses

__all__ = ["outcomes", "short_pauses"]


@sync_only
@pytest.mark.parametrize("count", [20, pytest.param(3_000, marks=pytest.mark.slice)])
async def test_each_is_parked_and_reported_but_few_are_warnings(
    service, outcomes, caplog, monkeypatch, count
):
    monkeypatch.setattr(log_limit, "_PERIOD", HOUR)
    caplog.set_level(logging.INFO, "saferetry")
    old = service.app.timer(name="renew")(lambda customer: None)
    await committing(service)(lambda: [old.after(0, customer) for customer in range(count)])
    service.app = App(service.app.name, service.client)

    @service.app.timer(key="customer")
    def renew(customer):
        service.db.c.insert_one({"customer": customer})

    await done(service.once()(lambda key: done(renew.after(0, key)))("new"))
    async with running(service, workers=1) as until:
        for progress in range(0, count + 1, 20):
            await until(lambda progress=progress: len(outcomes) > progress)
    assert Counter(outcomes) == {"parked": count, "done": 1}
    assert service.stored("customer") == ["new"]
    assert len(pending(service, parked={"$exists": True})) == count
    records = [each for each in caplog.records if "timer:renew" in each.message]
    warnings = [each.message for each in records if each.levelno >= logging.WARNING]
    assert len(warnings) == log_limit.MAX_WARNINGS
    assert "Give the function a new name=" in warnings[0]
    assert "more of these are logged at INFO" in warnings[-1]
    assert sum(": parked after" in each.message for each in records) == count
