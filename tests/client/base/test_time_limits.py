"""The arithmetic of deadlines, retry budgets, poll shares and `maxTimeMS`, on the driven clock."""

import math
from contextvars import copy_context

import pytest

from saferetry import Settings
from saferetry._base.deadline import (
    Deadline,
    DeadlineExceededError,
    check_deadline,
    cleanup_time,
    sleep_or_expire,
    time_left,
)
from saferetry._base.steps import run
from saferetry._client.poll_budget.call_deadline import nested_deadline
from saferetry._client.poll_budget.poll_share import PollSettings
from saferetry._client.poll_budget.share import Share
from saferetry._client.retry.max_time import TimeLimit
from saferetry._engine.transaction.budget import RetryBudget
from saferetry.kafka import Budget, PollBudget

pytestmark = pytest.mark.usefixtures("driven_clock")


@pytest.mark.parametrize(("seconds", "work"), [(2, 1.8), (5, 4.5), (60, 59.5)])
def test_deadline_reserves_a_tenth_for_cleanup_but_at_most_half_a_second(seconds, work):
    with Deadline(seconds):
        assert time_left() == pytest.approx(work)
    assert time_left() == math.inf


def test_wait_ends_at_the_deadline_and_the_reserve_outlasts_an_overrun(driven_clock):
    with Deadline(10):
        with pytest.raises(DeadlineExceededError):
            run(sleep_or_expire(60))
        assert driven_clock.waits == [9.5]
        driven_clock.advance(100)
        with cleanup_time():
            assert time_left() == 0.5


@pytest.mark.parametrize(("timeout", "left"), [(2, 2), (60, 9.5)])
def test_nested_call_ends_by_its_own_timeout_and_the_enclosing_deadline(timeout, left):
    with Deadline(10), nested_deadline(timeout):
        assert time_left() == left


def test_deadline_grows_with_its_shares_until_it_has_stopped_work(driven_clock):
    settings = PollSettings(Settings(max_poll_interval_ms=100_000, max_poll_records=10))
    deadline = Deadline(math.inf, share=Share.take(settings, 1))
    with deadline:
        assert time_left() == 49
        deadline.allow_for(3)
        assert time_left() == 58
        driven_clock.advance(58)
        with pytest.raises(DeadlineExceededError, match="poll settings"):
            check_deadline()
        deadline.allow_for(10)
        assert time_left() == 0


def test_progress_extends_a_retry_budget_up_to_ten_times_its_length(driven_clock):
    budget = RetryBudget(4)
    remaining = []
    for _ in range(14):
        driven_clock.advance(3)
        budget.extend()
        remaining.append(budget.remaining)
    assert remaining == [4] * 12 + [1, 0]


def test_contention_extends_a_retry_budget_up_to_ninety_seconds(driven_clock):
    budget = RetryBudget(30)
    remaining = []
    for _ in range(4):
        driven_clock.advance(25)
        budget.extend_for_contention()
        remaining.append(budget.remaining)
    assert remaining == [30, 30, 5, 0]


def test_statements_of_a_rerun_do_not_earn_further_reruns(driven_clock):
    budget = RetryBudget(30)
    driven_clock.advance(89)
    budget.extend()
    assert budget.allows_rerun
    driven_clock.advance(1)
    assert (budget.allows_rerun, budget.remaining) == (False, 29)


def test_retry_on_lasts_one_budget_whatever_the_progress(driven_clock):
    budget = RetryBudget(30)
    started = driven_clock.now
    driven_clock.advance(29)
    budget.extend()
    assert budget.allows_retry_on(started)
    driven_clock.advance(1)
    assert not budget.allows_retry_on(started)


def test_deadline_caps_a_retry_budget_and_cancelling_ends_it():
    with Deadline(10):
        budget = RetryBudget(30)
    assert budget.remaining == 9.5
    budget.cancel()
    budget.extend()
    assert budget.remaining == 0


def test_public_budgets_follow_the_clock(driven_clock):
    budget = Budget(10)
    poll = PollBudget(100_000, 3)
    copy_context().run(poll.start)  # so that it limits no later test
    driven_clock.advance(6)
    assert (budget.remaining(), poll().remaining()) == (4, 54)


def max_time_of(limit, command):
    limit.begin(command)
    limit.inject(command)
    return command.get("maxTimeMS")


@pytest.mark.parametrize(("socket_timeout", "expected"), [(0, None), (10, 9_500), (1e9, 2**31 - 1)])
def test_max_time_ends_just_before_the_socket_timeout(socket_timeout, expected):
    assert max_time_of(TimeLimit(socket_timeout), {}) == expected


def test_max_time_of_a_resend_shrinks_for_the_deadline_but_never_to_zero(driven_clock):
    limit = TimeLimit(10)
    command = {}
    with Deadline(20.5):
        assert (max_time_of(limit, command), limit.is_from_deadline) == (9_500, False)
        driven_clock.advance(18)
        assert (max_time_of(limit, command), limit.is_from_deadline) == (1_900, True)
        driven_clock.advance(18)
        assert max_time_of(limit, command) == 1


def test_applications_max_time_is_kept():
    limit = TimeLimit(10)
    assert max_time_of(limit, {"maxTimeMS": 60_000}) == 60_000
    assert (limit.is_applications, limit.is_injected) == (True, False)


def test_write_gets_at_least_two_socket_timeouts_and_then_twice_its_last_wait():
    limit = TimeLimit(1)
    limits = []
    for available in (20, 20, 20, 10, 0):
        limit.lengthen_for_write(available, at_once=False)
        limits.append(max_time_of(limit, {}))
    assert limits == pytest.approx([2_000, 4_210, 8_864, 9_500, 2_000], abs=1)
    limit.lengthen_for_write(20, at_once=True)
    assert max_time_of(limit, {}) == 19_000


@pytest.mark.parametrize(
    ("timeouts", "available", "wait"), [(1, 30, 4), (3, 30, 16), (4, 30, 30), (4, 0, 2)]
)
def test_statement_gets_twice_the_time_for_each_timeout(timeouts, available, wait):
    limit = TimeLimit(2)
    limit.lengthen_for_statement(available, timeouts=timeouts)
    assert limit.longer_wait == wait
