"""The order in which calls get contended documents. There is no server here."""

import math
import os
import random
from itertools import islice

import pytest

from saferetry import MongoClient
from saferetry._base.steps import Wakeup
from saferetry._engine.transaction.budget import RetryBudget
from saferetry._engine.transaction.queues import QUEUES, DocumentQueues
from saferetry._engine.transaction.ticket_lock import TicketLock
from saferetry._worker.consumer.processing.execution import YieldingBudget
from tests.support.queues import request


@pytest.fixture
def queues(driven_clock):
    return DocumentQueues()


def holders(*turns):
    return [index for index, turn in enumerate(turns) if turn.granted_at is not None]


def test_first_come_first_served_and_nothing_is_left(queues):
    turns = [request(queues, "a") for _ in range(4)]
    other = request(queues, "b")
    assert other.granted_at is not None
    for index, turn in enumerate(turns):
        assert holders(*turns) == [index]
        queues.withdraw(turn)
    queues.withdraw(other)
    assert not queues.by_document


def test_call_that_needs_two_documents_is_not_overtaken(queues):
    turns = [request(queues, documents) for documents in ("a", "ab", "b")]
    assert holders(*turns) == [0]
    queues.withdraw(turns[0])
    assert holders(*turns) == [1]


def test_call_that_needs_another_document_keeps_its_place_and_holds_nothing(queues):
    first, second, third = (request(queues, documents) for documents in ("a", "b", "b"))
    first = request(queues, "b", first)
    assert holders(first, second, third) == [1]
    second = request(queues, "a", second)  # the opposite order
    assert holders(first, second, third) == [0]
    queues.withdraw(first)
    assert holders(first, second, third) == [1]


@pytest.mark.parametrize("seed", range(20))
def test_some_call_can_always_go_on_and_no_document_has_two_holders(queues, seed):
    rng = random.Random(seed)
    turns = [request(queues, rng.sample("abcd", rng.randint(1, 2))) for _ in range(12)]
    while turns:
        granted = holders(*turns)
        held = [document for index in granted for document in turns[index].documents]
        assert granted
        assert len(held) == len(set(held))
        if rng.random() < 0.5:
            index = rng.choice(granted)
            turns[index] = request(queues, rng.choice("abcd"), turns[index])
        else:
            queues.withdraw(turns.pop(rng.randrange(len(turns))))
    assert not queues.by_document


def test_stuck_call_loses_its_turn(queues, driven_clock):
    turns = [request(queues, "a") for _ in range(3)]
    driven_clock.advance(9)
    queues.check(turns[2])
    assert holders(*turns) == [0]
    driven_clock.advance(2)
    for _ in range(2):
        queues.check(turns[2])
    assert holders(*turns) == [1]
    queues.withdraw(turns[0], has_finished=True)
    assert holders(*turns) == [1]


def test_queue_moves_when_the_call_at_its_head_advances_in_another(queues, driven_clock):
    first, _second, both, last = (request(queues, documents) for documents in ("a", "a", "ab", "b"))
    began = queues.moved_at(last)
    driven_clock.advance(5)
    queues.withdraw(first, has_finished=True)
    assert queues.moved_at(both) == queues.moved_at(last) > began


def with_try_under_way(queues, driven_clock, count):
    """Return so many turns, of which the second is trying beside the first."""
    turns = [request(queues, "a") for _ in range(count)]
    queues.on_written(turns[0])
    driven_clock.advance(0.06)
    queues.check(turns[1])
    return turns


def meet_conflict(queues, turn):
    queues.on_conflict(turn.documents, turn)
    return queues.replace(turn, turn.documents)


def test_first_waiter_tries_only_beside_a_holder_that_has_written(queues, driven_clock):
    turns = [request(queues, "a") for _ in range(3)]
    driven_clock.advance(5)
    queues.check(turns[1])
    assert holders(*turns) == [0]
    queues.on_written(turns[0])
    assert holders(*turns) == [0, 1]


def test_tries_in_vain_become_rare_and_cost_no_place(queues, driven_clock):
    first, second, third = (request(queues, "a") for _ in range(3))
    queues.on_written(first)
    pauses = []
    for _ in range(7):
        pauses.append(queues.check(second))
        driven_clock.advance(pauses[-1] + 1e-6)
        queues.check(second)
        assert holders(first, second, third) == [0, 1]
        second = meet_conflict(queues, second)
    assert pauses == pytest.approx([0.05, 0.1, 0.2, 0.4, 0.8, 1, 1])
    queues.withdraw(first, has_finished=True)
    assert holders(first, second, third) == [1]


def test_open_queue_starts_one_waiter_after_the_other_until_a_conflict(queues, driven_clock):
    turns = with_try_under_way(queues, driven_clock, 100)
    assert queues.closed_among(frozenset("a")) == {"a"}
    for count in (2, 3, 4):
        assert holders(*turns) == [*range(count)]
        queues.on_written(turns[count - 1])
        assert not queues.closed_among(frozenset("a"))
    turns[4] = meet_conflict(queues, turns[4])
    assert holders(*turns) == [0, 1, 2, 3]
    assert queues.closed_among(frozenset("a")) == {"a"}


@pytest.mark.parametrize(("is_committing", "pause"), [(False, 0.05), (True, 0.1)])
def test_only_a_try_beside_a_running_handler_shortens_the_pause(
    queues, driven_clock, is_committing, pause
):
    turns = with_try_under_way(queues, driven_clock, 3)
    if is_committing:
        queues.on_commit(turns[0])
    queues.on_written(turns[1])
    assert queues.check(meet_conflict(queues, turns[2])) == pytest.approx(pause)


def test_next_waiter_follows_a_slow_commit_and_the_queue_stays_closed(queues, driven_clock):
    turns = [request(queues, "a") for _ in range(4)]
    for count in (1, 2, 3):
        queues.on_written(turns[count - 1])
        queues.on_commit(turns[count - 1])
        assert holders(*turns) == [*range(count)]
        assert queues.check(turns[count]) == pytest.approx(0.01)
        driven_clock.advance(0.011)
        queues.check(turns[count])
    assert (holders(*turns), queues.closed_among(frozenset("a"))) == ([0, 1, 2, 3], {"a"})


@pytest.mark.parametrize(("commit_seconds", "is_woken"), [(0.002, False), (0.02, True)])
def test_first_waiter_sleeps_through_a_turn_unless_commits_are_slow(
    queues, driven_clock, commit_seconds, is_woken
):
    first, second, third = (request(queues, "a") for _ in range(3))
    queues.on_commit(first)
    driven_clock.advance(commit_seconds)
    queues.withdraw(first, has_finished=True)
    queues.check(third)
    queues.on_written(second)
    assert not third.wakeup.is_set
    queues.on_commit(second)
    assert third.wakeup.is_set == is_woken


def test_commits_that_keep_their_locks_are_followed_ever_more_rarely(queues, driven_clock):
    first, second = (request(queues, "a") for _ in range(2))
    queues.on_commit(first)
    pauses = []
    for _ in range(6):
        pauses.append(queues.check(second))
        driven_clock.advance(pauses[-1] + 1e-6)
        queues.check(second)
        second = meet_conflict(queues, second)
    assert pauses == pytest.approx([0.01, 0.1, 0.2, 0.4, 0.8, 1])


@pytest.mark.parametrize("caller", [{"is_rerun": True}, {"label": "holder"}])
def test_reruns_and_calls_with_the_holders_key_never_try(queues, driven_clock, caller):
    turns = [request(queues, "a", label="holder"), request(queues, "a", **caller)]
    for event in (queues.on_written, queues.on_commit):
        event(turns[0])
        driven_clock.advance(2)
        queues.check(turns[1])
        assert holders(*turns) == [0]


def test_each_call_that_finishes_without_writing_makes_room_until_one_writes(queues):
    turns = [request(queues, "a", only_reads=True, is_rerun=True) for _ in range(20)]
    for count in (1, 2, 4):
        running = holders(*turns)
        assert len(running) == count
        for index in running:
            queues.withdraw(turns[index], has_finished=True)
    first, *others = running = holders(*turns)
    queues.on_written(turns[first])
    for index in others:
        queues.withdraw(turns[index])
    assert (len(running), holders(*turns)) == (8, [first])


def test_rerun_closes_an_open_queue(queues, driven_clock):
    turns = with_try_under_way(queues, driven_clock, 2)
    queues.on_written(turns[1])
    request(queues, "a", is_rerun=True)
    assert queues.closed_among(frozenset("a")) == {"a"}


def test_rerun_gives_up_its_turn_and_keeps_its_place(driven_clock):
    budget = RetryBudget(30.0)
    contention = budget.contention
    list(contention.take_turn(frozenset("a"), budget, is_async=False))
    others = [request(QUEUES, "a") for _ in range(2)]
    contention.step_aside()
    assert holders(*others) == [0]
    for _wait in contention.take_turn(contention.awaited_by_rerun, budget, is_async=False):
        driven_clock.advance(1)
        QUEUES.withdraw(others[0], has_finished=True)
    has_overtaken = not holders(*others)
    contention.release(budget)
    QUEUES.withdraw(others[1])
    assert has_overtaken


def test_call_that_keeps_starting_over_runs_out_of_time(driven_clock):
    budget = RetryBudget(30.0)
    contention = budget.contention
    for _ in range(30):
        other = request(QUEUES, "a")
        contention.step_aside()
        for _wait in contention.take_turn(frozenset("a"), budget, is_async=False):
            driven_clock.advance(5)
            QUEUES.withdraw(other, has_finished=True)
        QUEUES.withdraw(other)
    contention.release(budget)
    assert not budget.allows_rerun


@pytest.mark.parametrize("timeout", [1.1, 2, 4, 9])
@pytest.mark.parametrize("seed", range(3))
def test_overloaded_document_keeps_serving_at_its_ceiling(queues, driven_clock, timeout, seed):
    """Five calls a second arrive at random for 100 s, and a turn takes a second."""
    rng = random.Random(seed)
    turns, successes = [], 0
    for _tick in range(10_000):
        driven_clock.advance(0.01)
        now = driven_clock.now
        if rng.random() < 0.05:
            turns.append(request(queues, "a", expires=now + timeout))
        for turn in turns:
            if now >= turn.caller.expires:
                queues.withdraw(turn)
            elif turn.granted_at is not None and now >= turn.granted_at + 1:
                queues.withdraw(turn, has_finished=True)
                successes += 1
        turns = [turn for turn in turns if not turn.is_withdrawn]
    # With a tenth of a second to spare, a call must arrive just as a turn ends.
    assert successes >= (80 if timeout >= 2 else 30)


def test_among_late_calls_the_one_with_the_most_time_goes_first(queues, driven_clock):
    now = driven_clock.now
    turns = [request(queues, "a", expires=now + seconds) for seconds in (9, 1.1, 2.1, 1.5)]
    driven_clock.advance(1)
    queues.withdraw(turns[0], has_finished=True)
    assert holders(*turns) == [2]


def test_holder_loses_its_turn_at_its_deadline(queues, driven_clock):
    turns = [request(queues, "a", expires=driven_clock.now + 0.5), request(queues, "a")]
    for _ in ("the time for a try", "the deadline"):
        driven_clock.advance(queues.check(turns[1]))
    queues.check(turns[1])
    assert holders(*turns) == [1]
    assert driven_clock.now - turns[0].working_since == pytest.approx(0.5)


def test_only_the_first_waiters_wake_while_thousands_wait(queues, driven_clock):
    turns = [request(queues, "a") for _ in range(2_000)]
    assert [turn for turn in turns[1:] if queues.check(turn) < math.inf] == [turns[1]]
    driven_clock.advance(0.06)
    assert {queues.check(turn) for turn in turns[1:]} == {1, math.inf}
    for turn in turns[:5]:
        queues.withdraw(turn, has_finished=True)
    assert [index for index, turn in enumerate(turns) if turn.wakeup.is_set] == [*range(7)]


@pytest.mark.parametrize("is_needed_elsewhere", [False, True])
def test_waiter_wakes_once_for_each_budget_unless_it_has_to_yield(
    driven_clock, is_needed_elsewhere
):
    ahead = [request(QUEUES, "a") for _ in range(2)]
    budget = YieldingBudget(30.0, lambda: True) if is_needed_elsewhere else RetryBudget(30.0)
    budget.on_backoff()
    sleeps = []
    for wait in budget.contention.take_turn(frozenset("a"), budget, is_async=False):
        sleeps += wait.args
        driven_clock.advance(*wait.args)
        ahead[0].granted_at = driven_clock.now  # so that its lease does not end
    for turn in ahead:
        QUEUES.withdraw(turn)
    assert sleeps == [1 if is_needed_elsewhere else 30] * 3


def test_statement_behind_a_waiting_one_wakes_ever_more_rarely():
    with MongoClient(connect=False) as client:
        lock = TicketLock(client)
        _waiting, behind = lock.take_ticket(), lock.take_ticket()
        assert [wait.args for wait in islice(lock.wait(behind), 3)] == [(1,), (2,), (4,)]


def interrupt(*_arguments):
    raise KeyboardInterrupt


def test_interrupted_request_leaves_nothing(queues, monkeypatch):
    real_set = Wakeup.set

    def interrupt_once(_wakeup):
        monkeypatch.setattr(Wakeup, "set", real_set)
        interrupt()

    monkeypatch.setattr(Wakeup, "set", interrupt_once)
    with pytest.raises(KeyboardInterrupt):
        request(queues, "ab")
    assert not queues.by_document


def test_waiter_completes_an_interrupted_withdrawal(queues, monkeypatch):
    turns = [request(queues, "a") for _ in range(2)]
    monkeypatch.setattr(turns[0].wakeup, "set", interrupt)
    with pytest.raises(KeyboardInterrupt):
        queues.withdraw(turns[0])
    queues.check(turns[1])
    assert holders(*turns) == [1]


def test_call_keeps_its_place_for_as_long_as_the_queue_moves(driven_clock):
    ahead = [request(QUEUES, "a") for _ in range(20)]
    budget = RetryBudget(30.0)
    for _wait in budget.contention.take_turn(frozenset("a"), budget, is_async=False):
        driven_clock.advance(8)
        QUEUES.withdraw(ahead.pop(0), has_finished=True)
    budget.contention.release(budget)
    for turn in ahead:
        QUEUES.withdraw(turn)
    assert not ahead
    assert budget.allows_rerun


def test_call_that_keeps_outlasting_its_turn_runs_out_of_time(driven_clock):
    budget = RetryBudget(30.0)

    def take_turn():
        return budget.contention.take_turn(frozenset("a"), budget, is_async=False)

    list(take_turn())
    for _ in range(10):
        other = request(QUEUES, "a")
        driven_clock.advance(11)
        QUEUES.check(other)
        for _wait in take_turn():
            driven_clock.advance(0.1)
            QUEUES.withdraw(other, has_finished=True)
        QUEUES.withdraw(other)
    budget.contention.release(budget)
    assert not budget.allows_rerun


def test_backoff_carries_over_to_later_calls_and_recovers(queues, driven_clock):
    def call(*, futile_waits):
        turn = request(queues, "a")
        first = queues.backoff_level(turn, was_too_short=False)
        for _ in range(futile_waits):
            queues.backoff_level(turn, was_too_short=True)
        queues.withdraw(turn, has_finished=True)
        return first

    assert call(futile_waits=5) == 1
    assert [call(futile_waits=0) for _ in range(10)][1::2] == [5, 4, 3, 2, 1]
    call(futile_waits=50)
    driven_clock.advance(11)
    assert call(futile_waits=0) == 1


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_forked_process_does_not_wait_for_its_parents_calls():
    held = request(QUEUES, "a")
    if (child := os.fork()) == 0:
        is_granted = request(QUEUES, "a").granted_at is not None
        QUEUES.withdraw(held)
        os._exit(0 if is_granted else 1)
    QUEUES.withdraw(held)
    assert os.waitpid(child, 0)[1] == 0


def test_only_the_latest_backoffs_are_remembered(queues, monkeypatch):
    monkeypatch.setattr("saferetry._engine.transaction.queues._MAX_LEVELS", 2)
    turns = [request(queues, document) for document in "abc"]
    for turn in turns:
        queues.backoff_level(turn, was_too_short=True)
    assert [queues.backoff_level(turn, was_too_short=False) for turn in turns] == [1, 2, 2]
