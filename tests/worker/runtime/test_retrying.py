"""The plain retry loop of a run's threads, on the driven clock."""

import threading
from unittest.mock import Mock

import pytest

from saferetry._base.backoff import Backoff
from saferetry._worker.runtime.retrying import StoppedError, retry

DOUBLING = Backoff(multiplier=1.0, max=4.0, jitter=0.0)


def is_retryable(exc):
    return isinstance(exc, ConnectionError)


def test_attempts_follow_the_schedule_until_one_succeeds(driven_clock):
    call = Mock(side_effect=[*[ConnectionError] * 4, "result"])
    assert retry(call, DOUBLING, is_retryable) == "result"
    assert driven_clock.waits == [1, 2, 4, 4]


def test_another_error_is_raised_at_once(driven_clock):
    with pytest.raises(KeyError):
        retry(Mock(side_effect=[KeyError, "result"]), DOUBLING, is_retryable)
    assert driven_clock.waits == []


def test_the_first_failure_after_the_timeout_is_raised(driven_clock):
    call = Mock(side_effect=[ConnectionError(number) for number in range(9)])
    with pytest.raises(ConnectionError, match="3"):
        retry(call, DOUBLING, is_retryable, timeout=5)
    assert driven_clock.waits == [1, 2, 4]


def test_a_stop_ends_the_wait_without_another_attempt():
    stopping = threading.Event()
    call = Mock(side_effect=[ConnectionError, "result"])
    with pytest.raises(StoppedError):
        retry(call, Backoff(fixed=60), is_retryable, stopping=stopping, before_wait=stopping.set)
    assert call.call_count == 1
