"""A postponement that names a time is no failure, and one without a time is."""

import datetime as dt
import logging
import time

import pytest
from bson import Timestamp

from saferetry._base import clock
from saferetry._base.steps import run
from saferetry._worker.outbox.calls.parked import find_repeated
from saferetry._worker.registry import registry_of
from saferetry.errors import PostponeCall
from tests.support.service import sync_only
from tests.worker.outbox.running import committing, pending, running

pytestmark = sync_only


@pytest.fixture
def age_at_next_attempt(service, monkeypatch, caplog):
    """Let a call of some age raise an error, and return its age when it is due again."""
    caplog.set_level(logging.INFO, "saferetry")

    async def measure(error, age=0):
        @service.app.after_commit
        def notify():
            service.app.stop()
            raise error

        await committing(service)(notify)
        recorded = Timestamp(int(time.time()) - age, 1)
        service.plain_db.saferetry_outbox.update_one({}, {"$set": {"ts": recorded}})
        async with running(service) as until:
            await until(lambda: False)
        (listed,) = run(find_repeated(registry_of(service.app).outbox, ["notify"]))
        assert listed.recorded == recorded.as_datetime()
        due = pending(service)[0]["due"].replace(tzinfo=dt.UTC)
        monkeypatch.setattr(clock, "since_epoch", due.timestamp)
        return pytest.approx(service.app.backlog()["oldest"], abs=60)

    return measure


def about_the_call(caplog):
    return [each for each in caplog.records if each.getMessage().startswith("notify: ")]


@pytest.mark.parametrize(
    "error", [PostponeCall("600"), ExceptionGroup("hooks", [PostponeCall(5), PostponeCall(600)])]
)
async def test_a_postponement_with_a_time_is_logged_as_information(
    age_at_next_attempt, caplog, error
):
    assert await age_at_next_attempt(error) == 0
    (line,) = about_the_call(caplog)
    assert (line.levelno, line.exc_info) == (logging.INFO, None)
    assert "is postponed by 600 s or more" in line.getMessage()


@pytest.mark.parametrize(
    ("error", "age"),
    [
        (PostponeCall(None), 0),
        (PostponeCall("soon"), 0),
        (ExceptionGroup("hooks", [OSError(), PostponeCall(600)]), 600),
    ],
)
async def test_any_other_postponement_is_a_failure(
    service, age_at_next_attempt, caplog, error, age
):
    assert await age_at_next_attempt(error) == age
    assert [each.levelno for each in about_the_call(caplog)] == [logging.WARNING]
    assert "since" not in pending(service)[0]


@pytest.mark.parametrize(
    ("age", "wait", "expected"), [(3_000, 1_000, 3_400), (900, 600, 900), (4_000, 600, 4_600)]
)
async def test_only_the_wait_in_the_first_hour_is_no_age(age_at_next_attempt, age, wait, expected):
    assert await age_at_next_attempt(PostponeCall(wait), age) == expected
