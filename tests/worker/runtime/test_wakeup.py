"""A wake-up ends a wait, and a loop that is woken pauses for as long as one that is not."""

import threading

import pytest

from saferetry._base import clock
from saferetry._worker.runtime.wakeup import PollPause, Wakeup

NEVER = 3_600  # seconds


class Loop:
    """Stands for a pause's wake-up and its stop, on a clock that only the waits advance."""

    def __init__(self, monkeypatch):
        self.now = 0.0
        self.woken_after = NEVER
        monkeypatch.setattr(clock, "monotonic", lambda: self.now)
        wakeup, stopping = Wakeup(), threading.Event()
        wakeup.wait, stopping.wait = self._wait_for_wakeup, self._wait_for_stop
        self._pause = PollPause(wakeup, stopping)

    def time_of_next_poll(self, woken_after=NEVER):
        self.woken_after = woken_after
        self._pause.wait(10)
        return self.now

    def _wait_for_wakeup(self, seconds):
        self.now += min(seconds, self.woken_after)
        return self.woken_after < seconds

    def _wait_for_stop(self, seconds):
        self.now += seconds
        return False


def test_several_wakeups_end_one_wait():
    wakeup = Wakeup()
    assert not wakeup.wait(-1)
    wakeup.set()
    wakeup.set()
    assert wakeup.wait(NEVER)
    assert not wakeup.wait(0)


@pytest.mark.parametrize(
    ("wakeups", "polls"),
    [
        pytest.param([NEVER] * 4, [10, 20, 30, 40], id="idle"),
        pytest.param([NEVER, 3, NEVER, NEVER], [10, 13, 30, 40], id="one commit"),
        pytest.param([0] * 4, [0, 10, 20, 30], id="busy"),
    ],
)
def test_a_wakeup_brings_a_poll_forward_and_adds_none(monkeypatch, wakeups, polls):
    loop = Loop(monkeypatch)
    assert list(map(loop.time_of_next_poll, wakeups)) == polls


def test_a_clock_that_jumps_back_adds_only_one_pause(monkeypatch):
    loop = Loop(monkeypatch)
    loop.now = NEVER
    assert loop.time_of_next_poll(woken_after=-NEVER) == 0  # as at the end of `freeze_time`
    assert loop.time_of_next_poll() == 20
