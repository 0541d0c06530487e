"""A failing after-commit function delays only its own calls."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from saferetry._worker.outbox.calls.scheduler import CallScheduler
from tests.support.driving import done
from tests.support.service import sync_only
from tests.worker.outbox.running import TIMEOUT, committing, pending, running


class Calls:
    """Due calls, oldest first, each named by its function's letter."""

    def __init__(self, due):
        self.due = list(due)
        self.queries = 0

    def claim(self, names):
        self.queries += 1
        for name in self.due:
            if name in names:
                self.due.remove(name)
                return {"call": name}
        return None


def serve(scheduler, calls, seconds, failing=""):
    """Work off the calls with one worker, and return their order."""
    order = ""
    while call := scheduler.take(calls.claim):
        name = call["call"]
        order += name
        scheduler.give_back(name, seconds[name], has_failed=name in failing)
    return order


def occupy(scheduler, calls):
    """Give a call to a worker that keeps it, and return its function."""
    call = scheduler.take(calls.claim)
    return call and call["call"]


def test_one_worker_serves_a_healthy_backlog_after_one_timeout_of_each_failing_function():
    calls = Calls("a" * 5 + "b" * 5 + "h" * 200)
    order = serve(CallScheduler("abh", 1), calls, {"a": 30, "b": 30, "h": 0.05}, failing="ab")
    assert order.startswith("ab" + "h" * 200)


def test_a_slow_function_goes_on_once_the_others_have_had_as_much_time():
    order = serve(CallScheduler("sh", 1), Calls("ss" + "h" * 9), {"s": 3.5, "h": 1})
    assert order == "shhhhshhhhh"


def test_a_quick_failure_ends_a_time_slice():
    assert serve(CallScheduler("fh", 1), Calls("fffh"), {"f": 0, "h": 0}, failing="f") == "fhff"


def test_a_function_saves_up_no_time_while_it_has_no_calls():
    scheduler = CallScheduler("fh", 1)
    serve(scheduler, Calls("h" * 1_000), {"h": 1})
    assert serve(scheduler, Calls("fffh"), {"f": 30, "h": 1}, failing="f") == "fhff"


def test_time_slices_add_few_queries_and_none_to_an_idle_poll():
    scheduler = CallScheduler("abc", 1)
    busy = Calls("a" * 1_000)
    serve(scheduler, busy, {"a": 0.01})
    assert busy.queries < 1_150
    serve(scheduler, Calls("abc"), dict.fromkeys("abc", 5))
    idle = Calls("")
    assert (scheduler.take(idle.claim), idle.queries) == (None, 1)


@pytest.mark.parametrize(
    ("functions", "due", "running_calls"),
    [
        ("a", "aaaa", ["a", "a", "a"]),
        ("ah", "aaaa", ["a", "a", None]),
        ("ah", "aaah", ["a", "a", "h"]),
        ("ab", "abab", ["a", "b", "a"]),
        ("abh", "abab", ["a", "b", None]),
    ],
)
def test_the_last_free_worker_is_kept_for_functions_without_a_running_call(
    functions, due, running_calls
):
    scheduler, calls = CallScheduler(functions, 3), Calls(due)
    assert [occupy(scheduler, calls) for _ in range(3)] == running_calls


def test_workers_that_claim_at_once_do_not_all_take_one_function():
    scheduler, calls = CallScheduler("ah", 2), Calls("aa")
    second = []

    def claim_beside_the_second_worker(names):
        second.append(pool.submit(occupy, scheduler, calls))
        with pytest.raises(TimeoutError):
            second[0].result(0.1)
        return calls.claim(names)

    with ThreadPoolExecutor(1) as pool:
        assert scheduler.take(claim_beside_the_second_worker) == {"call": "a"}
    assert second[0].result() is None


async def test_a_healthy_call_waits_for_one_attempt_of_a_failing_backlog(service):
    attempts = []

    @service.app.after_commit
    def failing():
        attempts.append("failing")
        raise TimeoutError

    @service.app.after_commit
    def healthy():
        attempts.append("healthy")

    @service.once()
    async def handle(key):
        for _ in range(60 if key == "failing" else 1):
            {"failing": failing, "healthy": healthy}[key]()

    await done(handle("failing"))
    await done(handle("healthy"))
    async with running(service) as until:
        await until(lambda: "healthy" in attempts)
    assert attempts.index("healthy") <= 1


@sync_only
async def test_a_function_that_hangs_leaves_a_worker_free_and_ends_liveness(service, monkeypatch):
    monkeypatch.setattr("saferetry._worker.outbox.calls.workers._HANG_TIMEOUT", 0)
    release = threading.Event()
    hanging = service.app.after_commit(name="hanging", lease=0.5)(lambda: release.wait(TIMEOUT))
    healthy = service.app.after_commit(name="healthy", lease=0.5)(lambda: None)
    commit = committing(service)
    for _ in range(4):
        await commit(hanging)

    def attempts():
        return sum(call["attempts"] for call in pending(service))

    async with running(service, workers=3) as until:
        try:
            await until(lambda: attempts() >= 2)
            await commit(healthy)
            await until(lambda: not pending(service, call="healthy"))
            await until(lambda: not service.app.status().live)
            assert attempts() == 2
        finally:
            release.set()
