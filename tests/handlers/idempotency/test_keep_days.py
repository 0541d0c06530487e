"""`keep_days` replaces the client's retention for one handler's new records."""

import datetime as dt
import math

import pytest

from saferetry import App
from saferetry.errors import ConfigurationError
from saferetry.testing import make_message
from tests.support.driving import done


def days_kept(service):
    return [
        (record["expires"] - record["created"]) / dt.timedelta(days=1)
        if "expires" in record
        else math.inf
        for record in service.records.find().sort("_id")
    ]


@pytest.mark.parametrize(
    ("given", "days"), [(None, 14), (1, 1), (36_500, 36_500), (math.inf, math.inf)]
)
async def test_record_expires_after_the_handlers_days(service, given, days):
    @service.once(key="month", keep_days=given)
    async def invoice(month):
        await service.insert(month)
        return month

    assert [await done(invoice("2027-01")) for _ in range(2)] == ["2027-01"] * 2
    assert service.runs == 1
    assert days_kept(service) == [days]


async def test_nested_call_and_its_caller_each_keep_their_own_days(service):
    @service.once(keep_days=math.inf)
    async def inner(key):
        await service.insert(key)

    @service.once(keep_days=2)
    async def outer(key):
        await done(inner(key))

    await done(outer("a"))
    assert days_kept(service) == [math.inf, 2]


async def test_each_message_of_a_polled_batch_is_kept_as_long(service):
    @service.once(key=None, keep_days=3)
    async def apply(messages):
        await service.insert(len(messages))

    await done(apply([make_message("a"), make_message("b")]))
    assert days_kept(service) == [3, 3]


async def test_key_that_on_failure_has_used_is_kept_as_long(service):
    async def refuse(failure):
        await service.insert(failure.key)

    @service.once(keep_days=90, on_failure=service.api.function(refuse))
    async def charge(key):
        raise ValueError(key)

    await done(charge("a"))
    assert days_kept(service) == [90]


@pytest.mark.parametrize(
    "days", [0, -1, 1.5, 3.0, 36_501, True, "3", math.nan, -math.inf, dt.timedelta(days=3)], ids=str
)
def test_other_numbers_of_days_are_refused(days):
    with pytest.raises(ConfigurationError, match=r"keep_days is a whole number .* or math\.inf"):
        App("billing").once(key="month", keep_days=days)(lambda month: month)
