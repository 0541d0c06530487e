"""Control over time: a clock that a test drives, and shorter waits between attempts."""

import asyncio
import random
from unittest import mock

import pytest

from saferetry._base import backoff, clock


class DrivenClock:
    """saferetry's clock, which only `advance` and saferetry's own waits move.

    The driver's timeouts stay on the real clock.

    Attributes:
        now: The monotonic time.
        waits: The seconds of each wait so far. None of them took real time.
    """

    def __init__(self):
        self.now = 1_000.0
        self.waits = []

    def advance(self, seconds):
        self.now += seconds

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        if seconds:
            self.waits.append(seconds)
            self.advance(seconds)

    async def sleep_async(self, seconds):
        self.sleep(seconds)
        await asyncio.sleep(0)


@pytest.fixture
def driven_clock(monkeypatch):
    """Put saferetry's `clock` on a `DrivenClock`, in every thread, and seed the jitter."""
    # Seeding the global generator would not do: PyMongo's background threads draw from it too.
    monkeypatch.setattr(random, "uniform", random.Random(0).uniform)
    driven = DrivenClock()
    for name in ("monotonic", "sleep", "sleep_async"):
        monkeypatch.setattr(clock, name, getattr(driven, name))
    return driven


def stopped_clock():
    """Return a context in which no time passes for saferetry.

    A mock client gives up on `retry_on` after a second, which one pause of the process can use up.
    """
    return mock.patch.object(clock, "monotonic", return_value=clock.monotonic())


def shorten_backoff(monkeypatch, seconds, *schedules):
    """Make these schedules of `backoff`, or all of them, wait for exactly this long."""
    names = [name for name, value in vars(backoff).items() if isinstance(value, backoff.Backoff)]
    for name in schedules or names:
        monkeypatch.setattr(backoff, name, backoff.Backoff(fixed=seconds))
