"""`retry_on` repeats a call quickly at first, and then about once a second."""

import time
from contextlib import suppress
from itertools import pairwise

import pytest

from tests.support import PATIENCE
from tests.support.driving import done


@pytest.fixture
def tries(service, driven_clock):
    """A function that calls a handler whose other service is down, and returns its tries' times."""

    async def call(seconds_down, **options):
        started = driven_clock.now
        times = []

        @service.once(retry_on=ConnectionError, **options)
        async def handle(key):
            times.append(driven_clock.now - started)
            driven_clock.advance(0.005)
            if times[-1] < seconds_down:
                raise ConnectionError

        with suppress(ConnectionError):
            await done(handle("k"))
        return times

    return call


def pauses(times):
    return [later - earlier for earlier, later in pairwise(times)]


async def test_service_that_stays_down_is_tried_about_once_a_second(tries):
    times = await tries(seconds_down=1_000)
    assert 25 <= len(times) <= 40
    assert 30 <= times[-1] <= 30.5
    assert max(pauses(times)) <= 1.61


async def test_first_retries_are_quick(tries):
    times = await tries(seconds_down=1_000)
    assert times[4] < 0.15


@pytest.mark.parametrize("seconds_down", [7.4, 7.6, 7.8, 8.0])
async def test_callers_own_timeout_leaves_room_for_a_try_after_a_recovery(tries, seconds_down):
    times = await tries(seconds_down)
    assert seconds_down <= times[-1] < 10


async def test_pauses_shrink_before_a_deadline(tries, driven_clock):
    driven_clock.now = time.monotonic() + PATIENCE  # the driver reads the deadline too
    times = await tries(seconds_down=8.8, timeout=10)
    assert 8.8 <= times[-1] < 9.5
