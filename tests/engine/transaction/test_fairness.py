"""Calls that wait for documents which another process has locked, on the driven clock."""

import logging
import random
from collections import Counter
from contextlib import ExitStack, contextmanager
from unittest import mock
from uuid import uuid4

import pytest
from pymongo import UpdateOne

from saferetry import events
from saferetry._base import backoff, clock
from saferetry._base.steps import run
from saferetry._engine.transaction import contention
from saferetry._engine.transaction.budget import RetryBudget
from saferetry._engine.transaction.queues import QUEUES, Caller
from saferetry._engine.transaction.sender import StatementSender
from saferetry._worker.consumer.processing.execution import BatchExecutor
from saferetry.testing import feed_async, make_message
from tests.support.driving import done
from tests.support.queues import INCREMENT, counting, increment, locked_elsewhere, totals

__all__ = ["totals"]

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("totals")]

TOPIC = "sales"
TOPIC_MODES = {
    "single": {},
    "max_batch_size": {"max_batch_size": 10},
    "batch": {"batch": True},
    "buffer_writes": {"buffer_writes": True},
}
BATCH_MODES = ["poll", "max_batch_size", "batch", "buffer_writes"]


@pytest.fixture
def locked_for(service, driven_clock, monkeypatch):
    """Return a context manager that locks the document "a" until the clock has moved this far."""

    @contextmanager
    def locked_for(seconds):
        until = driven_clock.now + seconds

        def sleep(seconds):
            driven_clock.sleep(seconds)
            if driven_clock.now >= until:
                lock.close()

        async def sleep_async(seconds):
            sleep(seconds)

        # A write that changes nothing takes no lock.
        service.plain_db.totals.update_one({"_id": "a"}, {"$unset": {"by": 1}})
        with ExitStack() as lock:
            lock.enter_context(locked_elsewhere(service))
            monkeypatch.setattr(clock, "sleep", sleep)
            monkeypatch.setattr(clock, "sleep_async", sleep_async)
            yield
        assert driven_clock.now >= until, "nothing has waited for the lock"

    return locked_for


def consumer_for(service, mode, work):
    """Return a function that delivers so many messages to a handler that awaits `work`."""

    async def handle(received):
        await work()

    if mode == "poll":
        handle_poll = service.app.once()(service.api.function(handle))
        return lambda count: done(handle_poll([make_message("x") for _ in range(count)]))
    service.app.topic(TOPIC, **TOPIC_MODES[mode])(service.api.function(handle))
    return lambda count: feed_async(service.app, TOPIC, *["x"] * count)


def slow_down_tries(monkeypatch, driven_clock, seconds):
    """Let each statement that fails take this long."""
    schedule_replay = StatementSender.schedule_replay

    def fail_slowly(sender, error):
        driven_clock.advance(seconds)
        schedule_replay(sender, error)

    monkeypatch.setattr(StatementSender, "schedule_replay", fail_slowly)


def waits_after(seconds, waits):
    """Return the waits that began once this many seconds had passed."""
    return [wait for index, wait in enumerate(waits) if sum(waits[:index]) >= seconds]


def crowding_warnings(caplog):
    return [
        record.getMessage()
        for record in caplog.records
        if record.levelno == logging.WARNING and "take turns" in record.getMessage()
    ]


@pytest.mark.parametrize("mode", ["poll", *TOPIC_MODES])
async def test_call_that_has_waited_long_tries_five_to_eight_times_a_second(
    service, driven_clock, locked_for, monkeypatch, mode
):
    monkeypatch.setattr("tenacity.wait.random", random.Random(0))  # eight is a bound on the mean
    deliver = consumer_for(service, mode, lambda: increment(service))
    with locked_for(7):
        await deliver(1)
    waits = waits_after(2, driven_clock.waits)
    assert max(waits) <= 1 / 5
    assert len(waits) <= 8 * sum(waits)
    assert service.stored("n", "totals") == [0, 1]


@pytest.mark.parametrize("mode", ["poll", "single"])
@pytest.mark.usefixtures("replay_disabled")
async def test_reruns_after_conflicts_age_too(service, driven_clock, locked_for, mode):
    async def work():
        await done(service.db.totals.find_one({"_id": "b"}))
        await increment(service)

    deliver = consumer_for(service, mode, work)
    with locked_for(6):
        await deliver(1)
    assert max(waits_after(2, driven_clock.waits)) <= 1 / 5
    assert service.stored("n", "totals") == [0, 1]


async def test_partition_that_gives_its_worker_back_keeps_its_age(
    service, driven_clock, locked_for, monkeypatch
):
    monkeypatch.setattr(BatchExecutor, "_should_yield", lambda _executor: True)
    deliver = consumer_for(service, "single", lambda: increment(service))
    with locked_for(9):
        await deliver(1)
    assert service.log.sends("find") >= 3  # it has looked up its offset after each interruption
    assert max(waits_after(2, driven_clock.waits)) <= 1 / 5


async def test_brief_conflict_is_retried_quickly(service, driven_clock, locked_for):
    with locked_for(0.01):
        await done(counting(service)(1))
    assert driven_clock.waits[0] <= 0.001


async def test_first_pause_at_a_single_document_does_not_grow_with_a_quick_try(
    service, driven_clock, locked_for, monkeypatch
):
    slow_down_tries(monkeypatch, driven_clock, 0.005)
    with locked_for(0.02):
        await done(counting(service)(1))
    assert all(wait <= 0.001 * 2**number for number, wait in enumerate(driven_clock.waits))


async def test_slow_tries_stay_further_apart_until_the_call_is_old(
    service, driven_clock, locked_for, monkeypatch
):
    monkeypatch.setattr("tenacity.wait.random.uniform", lambda _low, high: high)  # the ceilings
    slow_down_tries(monkeypatch, driven_clock, 0.1)
    with locked_for(10):
        await done(counting(service)(1))
    first, second, third, *later = driven_clock.waits
    assert (first, second, third) == pytest.approx((0.4, 0.8, 1.0), abs=0.01)
    assert later == sorted(later, reverse=True)
    assert later[-1] <= 1 / 5


async def test_pause_after_a_slow_try_leaves_time_before_the_deadline(
    service, driven_clock, locked_for, monkeypatch
):
    monkeypatch.setattr("tenacity.wait.random.uniform", lambda _low, high: high)  # the ceilings
    monkeypatch.setattr("saferetry._engine.transaction.contention._FIRST_PAUSE_IN_TRIES", 400)
    monkeypatch.setattr(backoff, "WRITE_CONFLICT", backoff.Backoff(multiplier=0.001, max=100))
    slow_down_tries(monkeypatch, driven_clock, 0.25)
    with locked_for(0.01):
        await done(counting(service, timeout=10)(1))
    assert service.stored("n", "totals") == [0, 1]


def test_turn_that_has_met_only_its_predecessor_is_not_slowed_down(driven_clock, monkeypatch):
    monkeypatch.setattr("tenacity.wait.random.uniform", lambda _low, high: high)  # the ceilings
    documents = frozenset([uuid4()])  # the process remembers the backoff of each document
    predecessor = QUEUES.request(Caller("predecessor"), documents, None)
    QUEUES.on_commit(predecessor)
    driven_clock.advance(0.1)  # so the next turn begins beside the slow commit
    budget = RetryBudget(30)
    waiter = budget.contention
    run(waiter.take_turn(documents, budget, is_async=False))
    QUEUES.withdraw(predecessor, has_finished=True)
    for _ in range(2):
        waiter.on_try_in_vain(0.05)
        run(waiter.back_off(documents, driven_clock.now, budget))
    waiter.release(budget)
    assert driven_clock.waits == pytest.approx([0.001, 0.202])


def test_pauses_at_one_document_do_not_lengthen_those_at_the_next(driven_clock, monkeypatch):
    monkeypatch.setattr("tenacity.wait.random.uniform", lambda _low, high: high)  # the ceilings
    budget = RetryBudget(30)
    for name in "aab":
        budget.contention.on_try_in_vain(0.01)
        run(budget.contention.back_off(frozenset([name, "c"]), driven_clock.now, budget))
    assert driven_clock.waits == pytest.approx([0.041, 0.081, 0.041])


async def test_documents_of_a_bulk_write_are_not_worked_out_for_each_try(
    service, driven_clock, locked_for, monkeypatch
):
    @service.once()
    async def handle(key):
        await done(service.db.totals.bulk_write([UpdateOne({"_id": "a"}, INCREMENT)]))

    documents_of = mock.Mock(wraps=contention.documents_of)
    monkeypatch.setattr(contention, "documents_of", documents_of)
    with locked_for(3):
        await done(handle(1))
    assert documents_of.call_count <= 5 < len(driven_clock.waits)


@pytest.mark.parametrize(("seconds_for_a_try", "commits"), [(0, 1), (0.2, 2)])
async def test_wait_for_a_document_does_not_end_a_batch_but_slow_tries_do(
    service, driven_clock, locked_for, monkeypatch, seconds_for_a_try, commits
):
    slow_down_tries(monkeypatch, driven_clock, seconds_for_a_try)
    deliver = consumer_for(service, "max_batch_size", lambda: increment(service))
    with locked_for(0.5):
        await deliver(10)
    assert service.stored("n", "totals") == [0, 10]
    assert service.log.sends("commitTransaction") == commits


async def test_work_before_and_after_a_wait_still_ends_a_batch(service, driven_clock, locked_for):
    async def work():
        driven_clock.advance(0.06)
        await increment(service)

    deliver = consumer_for(service, "max_batch_size", work)
    with locked_for(0.5):
        await deliver(10)
    assert service.log.sends("commitTransaction") == 5


@pytest.mark.parametrize("mode", BATCH_MODES)
@pytest.mark.parametrize("can_replay", [True, False])
async def test_contended_events_cover_the_whole_wait(
    service, driven_clock, locked_for, request, mode, can_replay
):
    async def work():
        await done(service.db.totals.find_one({"_id": "b"}))
        await increment(service)

    if not can_replay:
        request.getfixturevalue("replay_disabled")
    seen = []
    request.addfinalizer(events.listen(seen.append))
    deliver = consumer_for(service, mode, work)
    with locked_for(0.5):
        await deliver(2)
    seconds = Counter()
    for event in seen:
        if event.kind == "contended":
            seconds[event.collection] += event.seconds
    assert seconds == {f"{service.plain_db.name}.totals": pytest.approx(sum(driven_clock.waits))}


@pytest.mark.parametrize("mode", BATCH_MODES)
async def test_batches_that_keep_waiting_cause_one_warning(service, locked_for, caplog, mode):
    deliver = consumer_for(service, mode, lambda: increment(service))
    for _ in range(2):
        with locked_for(12):
            await deliver(2)
    [warning] = crowding_warnings(caplog)
    assert f"{service.plain_db.name}.totals" in warning
    assert "docs/transactions.md#consumers-that-share-documents" in warning


@pytest.mark.parametrize(
    ("locked", "working", "idle"),
    [
        pytest.param([0.1] * 6, 1.0, 0, id="mostly working"),
        pytest.param([0.1] * 6, 0, 1.0, id="mostly idle"),
        pytest.param([0.01, 5, 0, 0, 0, 0], 0.3, 0, id="one stuck transaction"),
        pytest.param([0.01, 1, 0.01, 0, 0, 0, 0] * 2, 0.3, 0, id="bursts"),
    ],
)
async def test_ordinary_conflicts_cause_no_warning(
    service, driven_clock, locked_for, caplog, locked, working, idle
):
    async def work():
        await increment(service)
        driven_clock.advance(working)

    deliver = consumer_for(service, "poll", work)
    for seconds in locked:
        with locked_for(seconds) if seconds else ExitStack():
            await deliver(2)
        driven_clock.advance(idle)
    assert not crowding_warnings(caplog)


@pytest.mark.parametrize("mode", ["poll", "single"])
async def test_single_messages_that_wait_cause_no_warning(service, locked_for, caplog, mode):
    deliver = consumer_for(service, mode, lambda: increment(service))
    with locked_for(12):
        await deliver(1)
    assert not crowding_warnings(caplog)
