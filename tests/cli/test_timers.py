"""What an operator sees of timers: `status`, `calls list`, and no false alarm."""

import json
import time

import pytest

from saferetry import App
from saferetry._base import clock
from tests.cli.inspected import REFERENCE, app, async_client, expose
from tests.cli.runner import run_cli
from tests.support import eventually
from tests.support.outbox_worker import running

__all__ = ["app", "async_client", "expose"]

DAY = 86_400


@pytest.fixture
def set_timers(app):
    """Set timers of the function `expire`, whose argument is their delay."""
    expire = app.timer(name="expire", retry_for=0.001)(lambda delay: 1 / delay)
    handler = app.once(key="delays")(lambda delays: [expire.after(each, each) for each in delays])
    return lambda *delays: handler(delays)


def status():
    return json.loads(run_cli("status", REFERENCE, "--json").stdout)


def listed(*options):
    lines = run_cli("calls", "list", REFERENCE, "--json", *options).stdout.splitlines()
    return [json.loads(line) for line in lines]


def release_without_timers(app, expose, database_name, name=None):
    return expose(App(name or app.name, app.client, database=database_name))


def test_a_waiting_timer_is_no_problem_until_it_is_overdue(set_timers, monkeypatch):
    set_timers(DAY, 3 * DAY)
    monkeypatch.setattr(clock, "since_epoch", lambda: time.time() + DAY - 600)
    result = run_cli("status", REFERENCE)
    assert result.exit_code == 0
    assert "calls 0, parked calls 0, scheduled timers 2\n" in result.stdout

    monkeypatch.setattr(clock, "since_epoch", lambda: time.time() + DAY + 600)
    report = status()
    assert (report["outbox"]["calls"], report["outbox"]["scheduled"]) == (1, 1)
    (problem,) = report["problems"]
    assert problem["kind"] == "calls_overdue"
    assert "1 call of timer:expire, the oldest for 6" in problem["summary"]


@pytest.mark.parametrize("days_later", [0, 2])
def test_a_timer_of_an_unknown_function_is_reported_at_once(
    app, set_timers, expose, database_name, monkeypatch, days_later
):
    set_timers(DAY, 3 * DAY)
    monkeypatch.setattr(clock, "since_epoch", lambda: time.time() + days_later * DAY)
    renamed = release_without_timers(app, expose, database_name)
    renamed.after_commit(name="expire")(lambda _delay: None)
    (problem,) = status()["problems"]
    assert problem["kind"] == "unknown_calls"
    advice, see, give_up = problem["remedies"]
    assert '@app.timer(name="expire")' in advice["advice"]
    assert "Unknown calls: 2." in run_cli(*see["command"].split()[1:]).stdout
    assert "discarded: 2." in run_cli(*give_up["command"].split()[1:], "--yes").stdout
    assert status()["problems"] == []


def test_a_neighbours_timers_count_only_once_they_are_overdue(
    app, set_timers, expose, database_name, monkeypatch
):
    set_timers(DAY)
    release_without_timers(app, expose, database_name, "renamed")
    assert status()["problems"] == []
    assert len(listed("--app", app.name, "--scheduled")) == 1
    monkeypatch.setattr(clock, "since_epoch", lambda: time.time() + 2 * DAY)
    assert [each["kind"] for each in status()["problems"]] == ["other_app"]


def test_scheduled_timers_are_listed_on_request_and_cannot_be_discarded(set_timers, monkeypatch):
    monkeypatch.setattr("saferetry._outbox.calls.parked._PAGE_SIZE", 2)
    set_timers(3 * DAY, DAY, 0, 2 * DAY)
    assert listed() == listed("--unknown") == []
    timers = listed("--scheduled", "--function", "timer:expire")
    assert [each["args"] for each in timers] == [[DAY], [2 * DAY], [3 * DAY]]
    assert all(each["recorded"] < timers[0]["due"] for each in timers)
    assert listed("--scheduled", timers[1]["id"]) == [timers[1]]
    text = run_cli("calls", "list", REFERENCE, "--scheduled").stdout
    assert f"timer:expire({DAY})" in text
    assert "Scheduled calls: 3." in text
    assert run_cli("calls", "discard", REFERENCE, timers[0]["id"], "--yes").exit_code == 1
    misnamed = run_cli("calls", "list", REFERENCE, "--scheduled", "--function", "expire")
    assert "its functions are: timer:expire" in str(misnamed.exception)


def test_scheduled_timers_are_listed_with_an_async_client(
    app, set_timers, async_client, expose, database_name
):
    set_timers(DAY)
    expose(App(app.name, async_client, database=database_name))
    assert len(listed("--scheduled")) == 1


def test_a_parked_timer_is_a_parked_call(app, set_timers):
    set_timers(0)
    with running(app):
        eventually(lambda: app.backlog()["parked"])
    assert [each["kind"] for each in status()["problems"]] == ["parked_calls"]
    assert [(each["function"], each["error"]) for each in listed()] == [
        ("timer:expire", "ZeroDivisionError")
    ]
    assert "released: 1." in run_cli("calls", "retry", REFERENCE, "--all", "--yes").stdout
