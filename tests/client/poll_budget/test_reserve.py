"""The calls of a poll share a reserve: its properties, on the driven clock."""

import asyncio
import heapq
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, nullcontext
from contextvars import copy_context
from itertools import cycle, islice

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from pymongo.errors import AutoReconnect

from saferetry import MongoClient, Settings
from saferetry._base.deadline import active_deadline, give_up_reserve, time_left
from saferetry._client.poll_budget.call_deadline import deadline_for
from saferetry.kafka import PollBudget
from tests.support.driving import done
from tests.support.handlers import HandlerError

pytestmark = pytest.mark.extended

INTERVAL = 300  # seconds, as are the next four
USABLE = 270
ELECTION = 12
SLOWEST_ATTEMPT = 70  # with the default timeouts
ROUNDING = 1e-6

each_source = pytest.mark.parametrize("source", ["settings", "PollBudget", "block"])
examples = settings(
    max_examples=30,
    deadline=None,
    derandomize=True,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)

# A step is a call's units, the part of its time that it takes, and whether it then fails.
steps = st.tuples(
    st.sampled_from([1, 1, 1, 2, 5, 40]), st.sampled_from([0, 1]) | st.floats(0, 1), st.booleans()
)
patterns = st.lists(st.lists(steps, min_size=1, max_size=6), min_size=1, max_size=3)
sizes = st.sampled_from([1, 2, 7, 40])
QUICK = (1, 0, False)
STUCK = (1, 1, True)


def repeated(pattern, messages):
    """Yield the steps of a pattern over and over, until they cover a poll's messages."""
    while messages:
        for wanted, part, fails in pattern:
            if units := min(wanted, messages):
                messages -= units
                yield units, part, fails


class Call:
    """A call that has begun in a task of its own, and has `seconds` including its clean-up."""

    def __init__(self, deadline, units):
        self._deadline = deadline
        self._context = copy_context()
        self.seconds = self._context.run(self._begin, units)

    def _begin(self, units):
        self._deadline.__enter__()
        return self._grow(units)

    def seconds_without_reserve(self, units):
        self._context.run(give_up_reserve)
        return self._context.run(self._grow, units)

    def _grow(self, units):
        active_deadline().allow_for(units)
        return time_left() + active_deadline().cleanup_seconds

    def end(self, *, fails=False):
        self._context.run(self._deadline.__exit__, None, AutoReconnect() if fails else None, None)


class Loop:
    """A consumer's loop. With `grows`, a call learns of its units only from its bulk write."""

    def __init__(self, clock, source, records, *, grows=False):
        limits = Settings(max_poll_interval_ms=INTERVAL * 1000, max_poll_records=records)
        self._client = MongoClient(connect=False, saferetry=limits)
        self._client.close()  # only its settings are needed
        self._budget = PollBudget(settings=limits)
        self._clock = clock
        self._source = source
        self._grows = grows

    def poll(self, messages):
        if self._source != "settings":
            self._budget.start(messages)

    def begin(self, units=1):
        if self._source == "block":
            return Call(self._budget(), units)
        return Call(deadline_for(self._client, units=1 if self._grows else units), units)

    def work(self, calls, tasks=1):
        """Make the calls, this many at a time, and return the seconds until the last has ended."""
        began = self._clock.now
        running = []
        for number, (units, part, fails) in enumerate(calls):
            if len(running) == tasks:
                self._end_next(running)
            call = self.begin(units)
            heapq.heappush(running, (self._clock.now + part * call.seconds, number, call, fails))
        while running:
            self._end_next(running)
        return self._clock.now - began

    def _end_next(self, running):
        self._clock.now, _, call, fails = heapq.heappop(running)
        call.end(fails=fails)


@each_source
@examples
@given(
    records=sizes,
    polls=patterns,
    before=st.integers(0, 40),
    tasks=st.sampled_from([1, 2, 3, 40]),
    pause=st.sampled_from([0, 20, 200, 400]),
    grows=st.booleans(),
)
@example(records=500, polls=[[STUCK], [STUCK]], before=0, tasks=1, pause=0, grows=False)
def test_poll_ends_within_nine_tenths_of_the_interval(
    driven_clock, source, *, records, polls, before, tasks, pause, grows
):
    loop = Loop(driven_clock, source, records, grows=grows)
    for number, pattern in enumerate([polls[-1], *polls]):
        messages = records if number else min(before, records)
        loop.poll(messages)
        assert loop.work(repeated(pattern, messages), tasks) <= USABLE + ROUNDING
        driven_clock.advance(pause)


# A handler for one message: the operations of its bulk write, the part of its time that it takes,
# and whether it then fails.
failing_handlers = st.tuples(
    st.sampled_from([1, 2, 5, 30, 50]), st.just(1) | st.floats(0, 1), st.just(True)
)
handlers = st.lists(failing_handlers | st.just(QUICK), min_size=1, max_size=6)


@each_source
@examples
@given(
    records=sizes,
    polls=st.lists(handlers, min_size=1, max_size=3),
    before=st.integers(0, 40),
    tasks=st.sampled_from([1, 2, 3, 40]),
    pause=st.sampled_from([0, 20, 200, 400]),
)
@example(records=500, polls=[[(50, 1, True)]], before=30, tasks=1, pause=0)
@example(records=500, polls=[[(500, 1, True), STUCK]], before=0, tasks=1, pause=0)
def test_failing_bulk_writes_of_single_messages_have_one_reserve(
    driven_clock, source, *, records, polls, before, tasks, pause
):
    loop = Loop(driven_clock, source, records, grows=True)
    for number, pattern in enumerate([polls[-1], *polls]):
        messages = records if number else min(before, records)
        calls = list(islice(cycle(pattern), messages))
        kept = sum(min(units, records) for units, _, _ in calls) * USABLE / 2 / records
        limit = max(USABLE, USABLE / 2 + kept) if source == "settings" else USABLE
        loop.poll(messages)
        assert loop.work(calls, tasks) <= limit + ROUNDING
        driven_clock.advance(pause)


@pytest.mark.parametrize(("messages", "seconds"), [(10, USABLE), (30, 275.4), (120, 299.7)])
def test_poll_whose_bulk_writes_fail_ends_within_the_interval(driven_clock, messages, seconds):
    loop = Loop(driven_clock, "settings", 500, grows=True)
    assert loop.work([(50, 1, True)] * messages) == pytest.approx(seconds)


@pytest.mark.parametrize(("operations", "outage"), [(1, 250), (2, 250), (50, 250), (2, 280)])
def test_call_after_an_outage_gets_the_time_that_is_kept_for_it(driven_clock, operations, outage):
    loop = Loop(driven_clock, "settings", 500, grows=True)
    recovery = driven_clock.now + outage
    while driven_clock.now < recovery:
        call = loop.begin(max(2, operations))
        driven_clock.now = min(driven_clock.now + call.seconds, recovery)
        call.end(fails=True)
    kept = 0.27 * (operations if outage < USABLE else 1)
    for _ in range(600):
        call = loop.begin(operations)
        assert call.seconds >= kept - ROUNDING
        driven_clock.advance(0.1)
        call.end()


def test_calls_that_fail_for_lack_of_the_reserve_do_not_keep_it_empty(driven_clock):
    loop = Loop(driven_clock, "settings", 500, grows=True)
    loop.work([(2, 1, True)])
    assert max(loop.work([(2, 1, True)]) for _ in range(700)) > USABLE / 2


@pytest.mark.parametrize("proof", ["a full poll", "an interval"])
def test_reserve_returns_after_failed_bulk_writes_once_a_poll_must_have_come(driven_clock, proof):
    loop = Loop(driven_clock, "settings", 500, grows=True)
    began = driven_clock.now
    loop.work([(50, 1, True)] * 30)
    assert loop.work([(50, 1, False)]) == pytest.approx(0.27)
    if proof == "a full poll":
        loop.work([QUICK] * 499)
    else:
        driven_clock.now = began + INTERVAL + 0.1
    assert loop.begin(50).seconds >= USABLE / 2


@pytest.mark.parametrize(("records", "units"), [(1, 1), (40, 40)], ids=["one call", "a batch"])
def test_failed_call_for_a_whole_poll_leaves_the_next_call_its_time(driven_clock, records, units):
    limits = Settings(max_poll_interval_ms=INTERVAL * 1000, max_poll_records=records)
    with MongoClient(connect=False, saferetry=limits) as client:
        call = Call(deadline_for(client, units=units), 100)
        driven_clock.advance(call.seconds)
        call.end(fails=True)
        assert Call(deadline_for(client), 1).seconds >= USABLE / 2


@each_source
@examples
@given(records=sizes, polls=patterns, missing=st.integers(0, 5), grows=st.booleans())
@example(records=40, polls=[[(40, 1, False)], [(1, 1, False)]], missing=0, grows=False)
def test_call_gets_its_even_share_while_earlier_calls_have_kept_within_theirs(
    driven_clock, source, *, records, polls, missing, grows
):
    loop = Loop(driven_clock, source, records, grows=grows)
    for pattern in polls:
        pending = max(1, records - missing)
        loop.poll(pending)
        due = driven_clock.now + USABLE
        for units, part, _ in repeated(pattern, pending):
            if source == "settings":
                share = USABLE * units / records
            else:
                left = due - driven_clock.now
                share = max(left * units / pending, left - (pending - units) * SLOWEST_ATTEMPT)
            pending -= units
            call = loop.begin(units)
            assert call.seconds >= share - ROUNDING
            driven_clock.advance(part * (share - ROUNDING))
            call.end()


@each_source
@examples
@given(quick=st.integers(0, 30), tasks=st.integers(1, 20), seconds=st.floats(0, 0.25))
@example(quick=0, tasks=250, seconds=0)
@example(quick=498, tasks=1, seconds=0.25)
def test_tasks_sit_out_elections_after_quick_calls(driven_clock, source, quick, tasks, seconds):
    loop = Loop(driven_clock, source, 500)
    loop.poll(500)
    for _ in range(quick):
        call = loop.begin()
        driven_clock.advance(seconds)
        call.end()
    for earlier_elections in range(2):
        waiting = [loop.begin() for _ in range(tasks)]
        driven_clock.advance(ELECTION)
        for call in waiting:
            assert call.seconds >= USABLE / 2 - earlier_elections * ELECTION
            call.end()


@pytest.mark.parametrize("proof", ["a full poll", "an interval"])
def test_reserve_of_the_settings_returns_once_a_poll_must_have_come(driven_clock, proof):
    loop = Loop(driven_clock, "settings", 500)
    assert loop.work([STUCK]) == pytest.approx(135.27)
    if proof == "a full poll":
        loop.work([QUICK] * 498)
    else:
        driven_clock.advance(INTERVAL - 0.1)
    assert loop.work([STUCK]) == pytest.approx(0.27)
    assert loop.work([STUCK]) == pytest.approx(135.27)


@pytest.mark.parametrize("consumers", [1, 4])
def test_threads_of_a_pool_or_of_other_consumers_add_no_reserve(driven_clock, consumers):
    loop = Loop(driven_clock, "settings", 20)
    began = driven_clock.now
    with ExitStack() as stack:
        threads = [stack.enter_context(ThreadPoolExecutor(1)) for _ in range(4)]
        for number in range(20):
            for other in threads[1:consumers]:
                other.submit(loop.work, [QUICK] * 20).result()
            own = threads[number % 4 if consumers == 1 else 0]
            own.submit(loop.work, [STUCK]).result()
    assert driven_clock.now - began == pytest.approx(USABLE)


async def in_new_task(function, *arguments):
    async def call():
        return function(*arguments)

    return await asyncio.create_task(call())


@pytest.mark.parametrize("has_task_for_each", [False, True])
@pytest.mark.parametrize("quick", [0, 10])
async def test_other_tasks_add_no_reserve(driven_clock, has_task_for_each, quick):
    loop = Loop(driven_clock, "settings", 20)
    began = driven_clock.now
    for step in [(1, 0.1, False)] * quick + [STUCK] * (20 - quick):
        await in_new_task(loop.work, [QUICK] * 20)
        if has_task_for_each:
            await in_new_task(loop.work, [step])
        else:
            loop.work([step])
    assert driven_clock.now - began == pytest.approx(USABLE)


@pytest.mark.parametrize("tasks", [1, 5])
async def test_slow_calls_in_tasks_of_their_own_keep_their_shares_after_an_election(
    driven_clock, tasks
):
    loop = Loop(driven_clock, "settings", 500)
    slow = [0.485] * 700  # just within a share without its clean-up, for more than an interval
    for seconds in [*slow, ELECTION, *slow]:
        calls = [await in_new_task(loop.begin) for _ in range(tasks)]
        driven_clock.advance(seconds)
        for call in calls:
            assert call.seconds >= max(seconds, 0.54)
            call.end()


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("has_block", [False, True])
async def test_retry_on_ends_with_the_share_and_without_on_failure(
    driven_clock, service, is_nested, has_block
):
    @service.api.function
    async def never(failure):
        pytest.fail("a deadline is not for on_failure")

    @service.once(retry_on=HandlerError, on_failure=never, timeout=100)
    async def fail(key):
        raise HandlerError

    @service.once()
    async def enclose(key):
        await done(fail(key))

    driven_clock.now = time.monotonic() + INTERVAL  # the driver must not find its timeouts expired
    budget = PollBudget(INTERVAL * 1000, 27)
    budget.start(27)
    began = driven_clock.now
    with (
        pytest.raises(AutoReconnect if is_nested else HandlerError),
        budget() if has_block else nullcontext(),
    ):
        await done((enclose if is_nested else fail)("k"))
    assert 9 < driven_clock.now - began <= 10


async def test_attempt_that_outlasts_its_share_raises_the_deadline(driven_clock, service):
    @service.once(retry_on=HandlerError)
    async def fail_slowly(key):
        driven_clock.advance(11)
        raise HandlerError

    driven_clock.now = time.monotonic() + INTERVAL
    PollBudget(INTERVAL * 1000, 27).start(27)
    with pytest.raises(AutoReconnect, match="deadline"):
        await done(fail_slowly("k"))


@each_source
def test_call_without_the_reserve_still_gets_a_share_for_each_operation(driven_clock, source):
    loop = Loop(driven_clock, source, 27)
    loop.poll(27)
    call = loop.begin(2)
    assert call.seconds_without_reserve(2) == pytest.approx(20)
    assert call.seconds_without_reserve(5) == pytest.approx(50)


def test_short_call_beside_a_long_one_does_not_hide_its_loan(driven_clock):
    loop = Loop(driven_clock, "settings", 500)
    long = loop.begin()
    driven_clock.advance(99)
    short = loop.begin()
    driven_clock.advance(1)
    short.end()
    long.end()
    assert loop.begin().seconds == pytest.approx(135 + 2 * 0.27 - 100)
