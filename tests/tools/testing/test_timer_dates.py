"""Timers for a point in time, and how `drain` lets time pass for them."""

import asyncio
import datetime as dt
import time
from zoneinfo import ZoneInfo

import pytest

from saferetry import App
from saferetry._base import clock
from saferetry.errors import ConfigurationError, PostponeCall
from saferetry.testing import AsyncMockClient, drain
from tests.support.driving import done
from tests.tools.testing.timers import counts, timer
from tests.worker.outbox.running import committing

BERLIN = ZoneInfo("Europe/Berlin")
DAY = dt.timedelta(days=1)


@pytest.fixture
def travel(monkeypatch):
    """Return a function that stops this process's clock at some time."""
    return lambda when: monkeypatch.setattr(clock, "since_epoch", when.timestamp)


def month_after(when):
    year, month = divmod(when.year * 12 + when.month, 12)
    return when.replace(year=year, month=month + 1)


def renewing(shop, fired, through="itself"):
    """Return a timer that notes its time, and is set for the next month directly or indirectly."""

    @timer(shop, key="subscription")
    async def renew(subscription, start: str):
        fired.append(start)
        if through == "call":
            await done(charge(subscription, start))
        elif through == "delay":
            await done(settle.after(3 * DAY, subscription, start))
        else:
            await set_next(subscription, start)

    async def set_next(subscription, start):
        end = month_after(dt.datetime.fromisoformat(start).astimezone(BERLIN))
        await done(renew.at(end, subscription, end.isoformat()))

    @shop.app.after_commit
    @shop.api.function
    async def charge(subscription, start):
        await done(confirm(f"{subscription}/{start}", subscription, start))

    @shop.once()
    async def confirm(key, subscription, start):
        await set_next(subscription, start)

    settle = timer(shop)(set_next)
    return renew


def first_of_next_month():
    today = dt.datetime.fromtimestamp(clock.since_epoch(), BERLIN)
    return month_after(today.replace(day=1, hour=9, minute=0, second=0, microsecond=0))


@pytest.mark.parametrize("through", ["call", "itself", "delay"])
@pytest.mark.parametrize("drains", [1, 73])
async def test_a_year_has_twelve_monthly_firings(shop, through, drains):
    fired, start = [], first_of_next_month()
    await committing(shop)(renewing(shop, fired, through).at, start, "s-7", start.isoformat())
    await done(drain(shop.app, advance=start.timestamp() - time.time() + 1))
    for _ in range(drains):
        await done(drain(shop.app, advance=360 * DAY / drains))
    assert len(fired) == len(set(fired)) == 12


@pytest.mark.parametrize("year", [2020, 2060])
@pytest.mark.parametrize("way", ["clock", "advance", "both"])
async def test_a_test_moves_the_clock_or_advances_or_both(shop, travel, year, way):
    fired, start = [], dt.datetime(year, 1, 10, tzinfo=dt.UTC)
    travel(start)
    first = first_of_next_month()
    await committing(shop)(renewing(shop, fired).at, first, "s-7", first.isoformat())
    for step in range(1, 5):
        if way != "advance":
            travel(start + step * 45 * DAY)
        await done(drain(shop.app, advance=0 if way == "clock" else 45 * DAY))
        assert len(fired) == [1, 3, 4, 6][step - 1]


async def test_a_delay_leads_to_a_date_although_the_servers_clock_is_years_ahead(shop, travel):
    fired, start = [], dt.datetime(2020, 1, 1, tzinfo=dt.UTC)
    travel(start)
    await committing(shop)(renewing(shop, fired).after, DAY, "s-7", (start + DAY).isoformat())
    for _ in range(4):
        await done(drain(shop.app, advance=10 * DAY))
    assert len(fired) == 2


async def test_timers_keep_their_order_when_the_clock_jumps(shop, travel):
    fired, start = [], first_of_next_month()
    renew, commit = renewing(shop, fired), committing(shop)

    @timer(shop)
    async def terminate(subscription):
        await done(renew.cancel(subscription))

    await commit(terminate.at, start + 100 * DAY, "s-7")
    await commit(renew.at, start, "s-7", start.isoformat())
    travel(start + 365 * DAY)
    await done(drain(shop.app, advance=0))
    assert (len(fired), await counts(shop)) == (4, {})


async def test_a_postponement_counts_towards_the_next_date(shop, travel):
    fired, errors, start = [], [PostponeCall(3_600)], first_of_next_month()
    travel(start)

    @timer(shop)
    async def tick(number):
        if errors:
            raise errors.pop()
        fired.append(number)
        await done(tick.at(start + (number + 1) * DAY, number + 1))

    await committing(shop)(tick.at, start, 0)
    with pytest.raises(PostponeCall):
        await done(drain(shop.app, advance=0))
    await done(drain(shop.app, advance=DAY.total_seconds() - 1))
    assert fired == [0]
    await done(drain(shop.app, advance=1))
    assert fired == [0, 1]


async def test_one_tests_advance_does_not_hasten_the_next_ones_timers(shop):
    fired, start = [], first_of_next_month() + DAY
    renew, commit = renewing(shop, fired), committing(shop)
    await commit(renew.at, start, "s-7", start.isoformat())
    await done(drain(shop.app, advance=100 * DAY))
    fired.clear()
    await commit(renew.at, start, "s-7", start.isoformat())
    await done(drain(shop.app, advance=1))
    assert fired == []


@pytest.mark.parametrize("second_error", [None, PostponeCall(60)], ids=["done", "postponed"])
async def test_two_drains_run_the_same_call_at_once_as_two_workers_can(second_error):
    app = App("shop", AsyncMockClient(), database="shop")
    both_run, first_has_ended = asyncio.Barrier(2), asyncio.Event()

    @app.after_commit
    async def charge():
        if await both_run.wait():
            await first_has_ended.wait()
            if second_error:
                raise second_error

    @app.once(key="order")
    async def place(order):
        await charge()

    await place("a")
    drains = [asyncio.ensure_future(drain(app)) for _ in range(2)]
    await asyncio.wait(drains, return_when=asyncio.FIRST_COMPLETED)
    first_has_ended.set()
    outcomes = await asyncio.gather(*drains, return_exceptions=True)
    assert outcomes in ([[], second_error or []], [second_error or [], []])


async def test_drain_stores_no_field_of_its_own(shop):
    start = first_of_next_month()
    await committing(shop)(renewing(shop, [], "call").at, start, "s-7", start.isoformat())
    before = await done(shop.db.saferetry_outbox.find_one())
    await done(drain(shop.app, advance=70 * DAY))
    after = await done(shop.db.saferetry_outbox.find_one())
    assert (after.keys(), after["_id"] != before["_id"]) == (before.keys(), True)


async def test_a_timer_that_always_sets_itself_at_once_ends_the_drain(shop, monkeypatch):
    monkeypatch.setattr("saferetry.testing._timeline._MAX_STREAK", 10)

    @timer(shop)
    async def spin(delay, left):
        if left:
            await done(spin.after(delay, delay, left - 1))

    commit = committing(shop)
    await commit(spin.after, 0, 0, 9)
    await commit(spin.after, 0, 0.001, 15)
    await done(drain(shop.app, advance=1))
    await commit(spin.after, 0, 0, -1)
    with pytest.raises(ConfigurationError, match=r"gives up on timer:spin.*Give it a delay"):
        await done(drain(shop.app, advance=1))


async def test_a_timer_that_counts_from_the_clock_ends_the_drain(in_memory):
    @timer(in_memory)
    async def daily():
        await done(daily.at(dt.datetime.now(dt.UTC) + DAY))

    await committing(in_memory)(daily.after, 0)
    with pytest.raises(ConfigurationError, match=r"gives up on timer:daily.*Move the clock"):
        await done(drain(in_memory.app, advance=3 * DAY))


@pytest.mark.parametrize(
    ("method", "when", "error", "text"),
    [
        ("at", dt.datetime(2030, 1, 1), ValueError, "needs a datetime with a time zone"),  # noqa: DTZ001
        ("at", dt.date(2030, 1, 1), TypeError, "with a time zone, not date"),
        ("at", 60, TypeError, "with a time zone, not int"),
        ("at", dt.datetime.max.replace(tzinfo=dt.UTC), ValueError, "at most ten years ahead"),
        ("after", dt.datetime(2030, 1, 1, tzinfo=dt.UTC), TypeError, r"use renew\.at\(when"),
        ("after", 1.9e9, ValueError, r"pass a datetime to renew\.at"),
    ],
    ids=["naive", "date", "delay", "distant", "after a time", "Unix time"],
)
async def test_a_wrong_time_is_refused(shop, method, when, error, text):
    with pytest.raises(error, match=text):
        await committing(shop)(getattr(renewing(shop, []), method), when, "s-7", "")
    assert await counts(shop) == {}
