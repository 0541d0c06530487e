"""The supervisor's threads, errors and order of shutdown. No server is needed."""

import logging
import signal
import threading

import pytest

from saferetry._base import clock
from saferetry._worker.runtime.signals import stop_on_signals
from saferetry._worker.runtime.supervisor import Supervisor, join_all, wait_until

TIMEOUT = 60.0  # seconds


class NotingService:
    """Runs functions in threads, and notes its steps in a list that the services share."""

    def __init__(self, supervisor, name, notes, *loops):
        self.supervisor = supervisor
        self.name = name
        self.notes = notes
        self.loops = loops
        self.threads = []
        self.deadlines = []

    def start(self):
        self.notes.append(f"start {self.name}")
        self.threads = [self.supervisor.start_thread(self.name, loop) for loop in self.loops]

    def finish(self, until):
        self.notes.append(f"finish {self.name}")
        self.deadlines.append(until)
        return [] if join_all(self.threads, until) else [self.name]

    def close(self, until):
        self.notes.append(f"close {self.name}")
        self.deadlines.append(until)
        return []


def failing(error):
    def fail(*_):
        raise error

    return fail


@pytest.fixture
def supervisor():
    return Supervisor("shop")


def test_all_services_finish_in_reverse_order_before_any_closes(supervisor):
    notes = []
    first = NotingService(supervisor, "a", notes)
    supervisor.run([first, NotingService(supervisor, "b", notes, supervisor.stop)], TIMEOUT)
    assert notes == ["start a", "start b", "finish b", "finish a", "close b", "close a"]
    assert supervisor.unfinished == []


@pytest.mark.parametrize(("timeout", "for_work"), [(25, 22), (4, 3)])
def test_all_services_share_one_deadline_whose_end_is_kept_for_closing(
    supervisor, monkeypatch, timeout, for_work
):
    monkeypatch.setattr(clock, "monotonic", lambda: 100)
    services = [NotingService(supervisor, name, []) for name in "ab"]
    services[1].start = supervisor.stop
    supervisor.run(services, timeout)
    assert [each.deadlines for each in services] == [[100 + for_work, 100 + timeout]] * 2


def test_a_stop_needs_no_poll(supervisor, monkeypatch):
    def stop_while_it_waits(seconds):
        waits.append(seconds)
        supervisor.stop()
        assert wait(0)

    waits, wait = [], supervisor._wakeup.wait
    monkeypatch.setattr(supervisor._wakeup, "wait", stop_while_it_waits)
    supervisor.run([], TIMEOUT)
    assert len(waits) == 1


def test_the_first_error_is_raised_and_not_its_consequence(supervisor):
    def fail_later():
        supervisor.stopping.wait(TIMEOUT)
        raise ValueError

    service = NotingService(supervisor, "a", [], failing(SystemExit()), fail_later)
    with pytest.raises(SystemExit):
        supervisor.run([service], TIMEOUT)


def test_a_failed_start_closes_what_has_begun_and_starts_nothing_more(supervisor):
    notes = []
    services = [NotingService(supervisor, name, notes) for name in "abc"]
    services[1].start = failing(KeyError())
    with pytest.raises(KeyError):
        supervisor.run(services, TIMEOUT)
    assert notes == ["start a", "finish b", "finish a", "close b", "close a"]


@pytest.mark.parametrize("step", ["finish", "close"])
def test_a_failed_step_of_the_shutdown_does_not_skip_the_others(supervisor, step):
    notes = []
    services = [NotingService(supervisor, name, notes) for name in "ab"]
    services[1].start = supervisor.stop
    setattr(services[1], step, failing(KeyError()))
    with pytest.raises(KeyError):
        supervisor.run(services, TIMEOUT)
    assert [note for note in notes if note.endswith(" a")] == ["start a", "finish a", "close a"]


def test_a_thread_that_outlasts_the_timeout_is_left_behind_and_named(supervisor, caplog):
    release = threading.Event()
    stuck = NotingService(supervisor, "stuck", [], release.wait, supervisor.stop)
    supervisor.run([stuck], 0.01)
    release.set()
    assert supervisor.unfinished == ["stuck"]
    assert "has cut short stuck" in caplog.text


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_stops_the_run_and_its_handler_is_restored(supervisor, number):
    before = signal.getsignal(number)
    with stop_on_signals(supervisor.stop):
        signal.raise_signal(number)
        assert supervisor.stopping.is_set()
    assert signal.getsignal(number) is before


def test_the_start_of_the_shutdown_is_logged(supervisor, caplog):
    caplog.set_level(logging.INFO, "saferetry")
    supervisor.run([NotingService(supervisor, "a", [], supervisor.interrupt)], TIMEOUT)
    assert "shop is shutting down, within 60 s. Press Ctrl-C again" in caplog.text


@pytest.mark.parametrize(
    ("second", "seconds_later", "unfinished"),
    [(signal.SIGINT, 1, ["slow"]), (signal.SIGINT, 0.01, []), (signal.SIGTERM, 1, [])],
    ids=["pressed again", "passed on by a launcher", "SIGTERM"],
)
def test_only_a_second_ctrl_c_cuts_the_work_short(
    supervisor, monkeypatch, second, seconds_later, unfinished
):
    times = [100]
    monkeypatch.setattr(clock, "monotonic", lambda: times[-1])
    slow = NotingService(supervisor, "slow", [])
    slow.start = lambda: signal.raise_signal(signal.SIGINT)
    has_closed = []

    def takes_a_moment(until):
        return wait_until(iter([False, True]).__next__, until)

    def finish(until):
        times.append(100 + seconds_later)
        signal.raise_signal(second)
        return [] if takes_a_moment(until) else ["slow"]

    slow.finish = finish
    slow.close = lambda until: has_closed.append(takes_a_moment(until)) or []
    with stop_on_signals(supervisor.stop, supervisor.interrupt):
        supervisor.run([slow], TIMEOUT)
    assert (supervisor.unfinished, has_closed) == (unfinished, [True])
