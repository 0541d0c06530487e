"""The time that passes under `drain(advance=...)`, which moves no clock.

A timer's `delay` counts down the milliseconds that it has to wait. For a timer with `at`, a handler
derives that from the clock. Under `drain`, it must count from the simulated time instead, or each
month of a chain would be longer than the last.

There is no common simulated time, because it would carry over to the next test that uses the app.
Instead, each call has its own, and passes that on to the calls and timers that it leads to.
"""

import datetime as dt
import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

from saferetry._base import clock
from saferetry._client.driver.types import Document
from saferetry._worker.outbox.store import function_in, simulated_time
from saferetry.errors import ConfigurationError

# How many calls may follow one another without any time passing.
_MAX_STREAK = 10_000  # high, because a job may well work through its pages in this way
_MAX_STREAK_AHEAD = 100  # for a timer that was meant to wait, because its `at` is in the future

_MIN_STEP = 1_000  # milliseconds; an `at` that is derived from the clock creeps on by real time


class _Moment(NamedTuple):
    """When a call runs.

    Attributes:
        time: the milliseconds since the epoch.
        streak: how many calls have led to it one after another, without any time passing.
    """

    time: int
    streak: int = 0


class Timeline:
    """The simulated times of one outbox's calls and timers. They are kept only in memory.

    Attributes:
        earliest_new: the time of the earliest timer that has been set since this was last reset.
    """

    def __init__(self) -> None:
        self.earliest_new = math.inf
        self._moments: dict[object, _Moment] = {}  # by `_id`

    def note(self, call: Document) -> None:
        """Give a time to a call that the test's own handler has stored, before its delay shrinks.

        A test may have moved this process's clock, and not the server's, so the earlier of the
        two counts. A timer is then late at worst, until the clock reaches it.
        """
        if call["_id"] not in self._moments:
            delay = call.get("delay", 0)
            by_clock = milliseconds_of(call["at"]) if delay and "at" in call else _now() + delay
            self._moments[call["_id"]] = _Moment(min(by_clock, milliseconds_of(call["due"])))

    @contextmanager
    def running(self, call: Document) -> Iterator[None]:
        """Let it be this call's time, and forget the call if it succeeds.

        Raises:
            ConfigurationError: it is a timer in a chain that seems to have no end.
        """
        self.note(call)
        moment = self._moments[call["_id"]]
        if "delay" in call:
            _refuse_endless_chain(call, moment.streak)
        with simulated_time.set(partial(self._schedule, moment)):
            yield
        self._moments.pop(call["_id"], None)  # a concurrent drain may have run it too

    def postpone(self, call: Document, milliseconds: int) -> None:
        """Let a call that has failed run later."""
        self.note(call)
        self._moments[call["_id"]] = _Moment(self._moments[call["_id"]].time + milliseconds)

    def _schedule(self, now: _Moment, documents: Sequence[dict[str, Any]]) -> None:
        for call in (each for each in documents if "call" in each):
            if "at" in call:
                call["delay"] = max(0, milliseconds_of(call["at"]) - now.time)
            delay = call.get("delay", 0)
            waits = delay >= _MIN_STEP if "at" in call else delay > 0
            self._moments[call["_id"]] = _Moment(now.time + delay, 0 if waits else now.streak + 1)
            if "delay" in call:
                self.earliest_new = min(self.earliest_new, now.time + delay)


def _refuse_endless_chain(timer: Document, streak: int) -> None:
    if streak >= _MAX_STREAK_AHEAD and "at" in timer and milliseconds_of(timer["at"]) > _now():
        remedy = (
            "It seems to compute its time from the clock, which advance does not move. Move the "
            "clock instead, as with freezegun or time-machine, and call drain(app, advance=0)"
        )
    elif streak >= _MAX_STREAK:
        remedy = "Give it a delay, or let it stop setting itself"
    else:
        return
    raise ConfigurationError(
        f"drain gives up on {function_in(timer['call'])}, which is due again after {streak:,} "
        f"calls in a row that have let no time pass. {remedy}"
    )


def milliseconds_of(time: dt.datetime) -> int:
    """Return the milliseconds since the epoch for a date in UTC, as the outbox has it."""
    return round(time.replace(tzinfo=dt.UTC).timestamp() * 1000)


def _now() -> int:
    return math.ceil(clock.since_epoch() * 1000)
