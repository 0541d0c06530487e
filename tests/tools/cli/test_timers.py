"""What an operator sees of timers: `status`, `calls list`, and no false alarm."""

import json
import re
import time
from uuid import uuid4

import pytest
from pydantic import BaseModel, PositiveInt, field_validator

from saferetry import App
from saferetry._base import clock
from saferetry._worker.registry import registry_of
from tests.support import eventually
from tests.support.outbox_worker import running
from tests.tools.cli.inspected import REFERENCE, app, async_client, expose
from tests.tools.cli.runner import run_cli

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


def test_scheduled_timers_are_listed_on_request(set_timers, monkeypatch):
    monkeypatch.setattr("saferetry._worker.outbox.calls.parked._PAGE_SIZE", 2)
    set_timers(3 * DAY, DAY, 0, 2 * DAY)
    assert listed() == listed("--unknown") == []
    timers = listed("--scheduled", "--function", "timer:expire")
    assert [each["args"] for each in timers] == [[0], [DAY], [2 * DAY], [3 * DAY]]
    assert all(each["recorded"] < timers[1]["due"] for each in timers)
    assert listed("--scheduled", timers[1]["id"]) == [timers[1]]
    text = run_cli("calls", "list", REFERENCE, "--scheduled").stdout
    assert f"timer:expire({DAY})" in text
    assert "Scheduled calls: 4." in text
    misnamed = run_cli("calls", "list", REFERENCE, "--scheduled", "--function", "expyre")
    assert "its functions are: timer:expire" in str(misnamed.exception)


def test_scheduled_timers_are_listed_with_an_async_client(
    app, set_timers, async_client, expose, database_name
):
    set_timers(DAY)
    expose(App(app.name, async_client, database=database_name))
    assert len(listed("--scheduled")) == 1
    assert "discarded: 1." in discard("--all", "--yes").stdout


def discard(*options):
    return run_cli("calls", "discard", REFERENCE, "--scheduled", *options)


def test_a_discarded_timer_never_fires_even_if_it_is_due(app):
    fired = []
    invoice = app.timer(name="invoice")(lambda order: fired.append(order))  # noqa: PLW0108
    app.once(key="orders")(lambda orders: [invoice.after(0, each) for each in orders])((1, 2, 3))
    ids = {each["args"][0]: each["id"] for each in listed("--scheduled")}
    result = discard(ids[1], ids[3], "--yes")
    assert result.exit_code == 0
    assert "Scheduled calls to discard: 2." in result.stdout
    assert "never fire" in result.stdout
    with running(app):
        eventually(lambda: not listed("--scheduled"))
    assert fired == [2]

    again = discard(ids[2], "--yes")
    assert again.exit_code == 1
    assert f"{ids[2]} is not among the scheduled calls" in again.stderr


def test_a_timer_whose_worker_was_killed_in_its_attempt_is_discarded_too(app, set_timers):
    set_timers(1, DAY)
    claimed = {"$set": {"call": "timer:expire", "attempts": 1}}
    registry_of(app).outbox.collection.update_one({"app": app.name, "args": [1]}, claimed)
    assert [each["attempts"] for each in listed("--scheduled")] == [1, 0]
    assert "discarded: 2." in discard("--function", "timer:expire", "--yes").stdout
    assert listed("--scheduled") == []


def test_discarding_all_scheduled_timers_leaves_calls_and_parked_timers(app, set_timers):
    set_timers(0)
    with running(app):
        eventually(lambda: app.backlog()["parked"])
    mail = app.after_commit(name="mail")(lambda: None)
    app.once(key="order", name="order")(lambda order: [order, mail()])(7)
    set_timers(DAY, 2 * DAY)
    assert "give IDs, --function or --all" in str(discard("--yes").exception)
    assert "omit --scheduled" in str(discard("--all", "--unknown", "--yes").exception)
    assert listed("--scheduled", "--function", "mail") == []
    assert "discarded: 2." in discard("--all", "--yes").stdout
    backlog = app.backlog()
    assert (backlog["calls"], backlog["parked"], backlog["scheduled"]) == (1, 1, 0)


def test_a_parked_timer_is_a_parked_call(app, set_timers):
    set_timers(0)
    with running(app):
        eventually(lambda: app.backlog()["parked"])
    assert [each["kind"] for each in status()["problems"]] == ["parked_calls"]
    assert [(each["function"], each["error"]) for each in listed()] == [
        ("timer:expire", "ZeroDivisionError")
    ]
    assert "released: 1." in run_cli("calls", "retry", REFERENCE, "--all", "--yes").stdout


def test_an_id_finds_a_scheduled_timer(app, set_timers):
    set_timers(DAY, 2 * DAY)
    first, second = listed("--scheduled")
    assert listed(second["id"]) == [second]
    shown = run_cli("calls", "list", REFERENCE, second["id"])
    assert f"timer:expire({2 * DAY})" in shown.stdout
    assert ("Scheduled calls: 1." in shown.stdout, shown.stderr) == (True, "")
    assert run_cli("calls", "retry", REFERENCE, second["id"], "--yes").exit_code == 1

    absent = str(uuid4())
    result = run_cli("calls", "discard", REFERENCE, second["id"], absent, "--yes")
    assert "Scheduled calls to discard: 1." in result.stdout
    assert "never fire" in result.stdout
    assert f"{absent} is not among the parked, repeated" in result.stderr
    assert (result.exit_code, listed("--scheduled")) == (1, [first])


def test_without_an_id_or_the_option_no_scheduled_timer_is_discarded(set_timers):
    set_timers(DAY)
    for choice in (["--all"], ["--function", "expire"]):
        assert "no parked call" in run_cli("calls", "discard", REFERENCE, *choice, "--yes").stdout
    assert len(listed("--scheduled")) == 1


def park_all(app):
    with running(app):
        eventually(lambda: not app.backlog()["calls"])


def test_the_id_of_a_parked_timer_discards_no_scheduled_one(app, set_timers):
    set_timers(0, DAY)
    park_all(app)
    (timer,) = listed()
    assert "discarded: 1." in run_cli("calls", "discard", REFERENCE, timer["id"], "--yes").stdout
    assert len(listed("--scheduled")) == 1


@pytest.mark.parametrize("name", ["expire", "timer:expire"])
def test_a_timers_function_has_either_name(app, set_timers, expose, database_name, name):
    set_timers(0, DAY)
    park_all(app)
    assert [each["args"] for each in listed("--function", name)] == [[0]]
    assert [each["args"] for each in listed("--function", name, "--scheduled")] == [[DAY]]
    retried = run_cli("calls", "retry", REFERENCE, "--function", name, "--yes").stdout
    assert "released: 1." in retried
    assert "other service" not in retried

    release_without_timers(app, expose, database_name).after_commit(name="expire")(lambda: None)
    assert len(listed("--function", name, "--unknown")) == 2
    release_without_timers(app, expose, database_name, "renamed")
    assert len(listed("--function", name, "--app", app.name)) == 2


def test_an_ambiguous_name_still_means_the_after_commit_function(app, set_timers):
    call = app.after_commit(name="expire", retry_for=0.001)(lambda: 1 / 0)
    app.once(key="order", name="order")(lambda order: [order, call()])(7)
    set_timers(0, DAY)
    park_all(app)
    result = run_cli("calls", "discard", REFERENCE, "--function", "expire", "--yes")
    assert "For the timer, give timer:expire" in result.stderr
    assert [each["function"] for each in listed()] == ["timer:expire"]
    assert len(listed("--function", "expire", "--scheduled")) == 1


def test_the_advice_for_a_renamed_timer_strands_neither_name(app, expose, database_name):
    renewed = app.client[database_name].renewed

    def release(name):
        deployed = release_without_timers(app, expose, database_name)

        @deployed.timer(name=name)
        def renew(subscription):
            renewed.insert_one({"_id": subscription})

        deployed.once(key="key", name="subscribe")(lambda key: renew.after(0, key))(name)
        return deployed, renew

    release("renew")
    renamed, renew = release("renew_subscription")
    (problem,) = status()["problems"]
    advice = problem["remedies"][0]["advice"]
    assert re.search(r"keep the new name.*hand over .* with after\(0, \.\.\.\)", advice)

    @renamed.timer(name=re.search(r'@app.timer\(name="(\w+)"\)', advice)[1])
    def hand_over(subscription):
        renew.after(0, subscription)

    assert status()["problems"] == []
    with running(renamed):
        eventually(lambda: not listed("--scheduled"))
    assert sorted(renewed.distinct("_id")) == ["renew", "renew_subscription"]


class Positive(BaseModel):
    cents: PositiveInt


class Unreadable(BaseModel):
    cents: int

    @field_validator("cents")
    @classmethod
    def look_up(cls, cents):
        raise LookupError(cents)


def takes_positive(order: Positive): ...
def takes_unreadable(order: Unreadable): ...


@pytest.fixture
def redeploy(app, expose, database_name):
    """Set a timer for `renew(order)`, and return a function that deploys another `renew`."""
    renew = app.timer(name="renew")(lambda order: None)
    app.once(key="key")(lambda key: renew.after(DAY, {"cents": -4711}))(1)

    def deploy(function, client=app.client, **options):
        release = expose(App(app.name, client, database=database_name))
        return release, release.timer(name="renew", **options)(function)

    return deploy


@pytest.mark.parametrize(
    ("function", "cause"),
    [
        (lambda order, plan: None, "missing a required argument: 'plan'"),
        (takes_positive, "the argument 'order' of timer:renew"),
        (takes_unreadable, "LookupError"),
    ],
)
def test_status_tries_waiting_timers_against_their_function(redeploy, function, cause):
    redeploy(function)
    (problem,) = status()["problems"]
    assert problem["kind"] == "timers_do_not_fit"
    reason, see = problem["remedies"]
    assert cause in reason["advice"]
    assert "4711" not in reason["advice"]
    assert "-4711" in run_cli(*see["command"].split()[1:]).stdout


def test_a_default_for_the_new_parameter_satisfies_status(redeploy, async_client):
    async def without_default(order, plan): ...
    async def with_default(order, plan=None):
        pytest.fail("status has run the function")

    redeploy(without_default, async_client)
    assert "give each new one a default" in status()["problems"][0]["remedies"][0]["advice"]
    redeploy(with_default, async_client)
    assert status()["problems"] == []


@pytest.mark.parametrize("delay", [DAY / 2, 2 * DAY])
def test_a_misfit_is_found_before_or_behind_the_new_releases_timers(redeploy, delay):
    release, renew = redeploy(lambda order, plan: None)
    subscribe = release.once(key="key", name="subscribe")
    subscribe(lambda key: [renew.after(delay, n, "gold") for n in range(20)])(2)
    assert [each["kind"] for each in status()["problems"]] == ["timers_do_not_fit"]
