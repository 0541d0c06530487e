"""The arithmetic of a partition's pause, on the driven clock."""

import random

import pytest

from saferetry._worker.consumer.processing.partition import Pause

STEP = 0.25  # seconds


@pytest.fixture
def length_of(driven_clock, monkeypatch):
    """Start a pause with the longest jitter, or the shortest, and return its seconds."""

    def measure(pause, *, grows=True, jitter=max):
        monkeypatch.setattr(random, "uniform", jitter)
        started = driven_clock.now
        pause.start(grows=grows)
        while pause.is_active:
            driven_clock.advance(STEP)
        return driven_clock.now - started

    return measure


def test_the_longest_pause_doubles_up_to_half_a_minute(length_of):
    pause = Pause()
    assert [length_of(pause) for _ in range(7)] == [1.5, 2.5, 4.5, 8.5, 16.5, 30.5, 30.5]


def test_no_pause_is_shorter_than_half_a_second(length_of):
    pause = Pause()
    assert [length_of(pause, jitter=min) for _ in range(7)] == [0.5] * 7


def test_a_pause_that_does_not_grow_is_short_and_leaves_the_count_alone(length_of):
    pause = Pause()
    lengths = [length_of(pause, grows=grows) for grows in (True, True, False, False, True)]
    assert lengths == [1.5, 2.5, 1.5, 1.5, 4.5]


def test_progress_makes_the_next_pause_short_again(length_of):
    pause = Pause()
    assert [length_of(pause), length_of(pause)] == [1.5, 2.5]
    pause.reset()
    assert length_of(pause) == 1.5


def test_a_pause_is_reported_once_a_minute(driven_clock):
    pause = Pause()
    assert pause.take_warning()
    driven_clock.advance(60)
    assert not pause.take_warning()
    driven_clock.advance(STEP)
    assert pause.take_warning()
