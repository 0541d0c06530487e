"""What an operator does with timers that have a key, or that were set before they had one."""

import datetime as dt
import json
import logging
import re
from types import SimpleNamespace

import pytest

from saferetry import App, MongoClient
from saferetry._tools.cli import calls as command
from saferetry._worker.registry import registry_of
from tests.support import eventually, random_name
from tests.support.outbox_worker import running
from tests.support.profiler import BALLAST, profiled
from tests.tools.cli.inspected import REFERENCE, async_client, expose
from tests.tools.cli.runner import run_cli

__all__ = ["async_client", "expose"]

DAY = dt.timedelta(days=1)


@pytest.fixture
def deploy(mongod, database_name, expose):
    """A function that returns a new release of the app, which the commands then inspect."""
    with MongoClient(mongod.uri, appName="shop") as client:
        yield lambda: expose(App("shop", client, database=database_name))


def in_handler(app, action):
    app.once(key="key", name=random_name("act"))(lambda key: action())(1)


def listed(*options):
    result = run_cli("calls", "list", REFERENCE, "--json", *options)
    assert result.exit_code == 0, result.exception
    return [json.loads(line) for line in result.stdout.splitlines()]


def keys(*options):
    return [(each["function"], each["key"]) for each in listed(*options)]


def problems():
    return json.loads(run_cli("status", REFERENCE, "--json").stdout)["problems"]


def park_due_timers(app):
    with running(app):
        eventually(lambda: not app.backlog()["calls"])


@pytest.fixture
def billing(deploy):
    """An app with timers for the customers 7, 70 and 8. The reminder for 7 is parked."""
    app = deploy()
    renew = app.timer(name="renew", key="customer")(lambda customer: None)
    remind = app.timer(name="remind", key="customer", retry_for=0.001)(lambda customer: 1 / 0)
    dun = app.timer(name="dun", key=("customer", "invoice"))(lambda customer, invoice: None)

    def subscribe():
        for customer in (7, 70, 8):
            renew.after(DAY, customer)
            dun.after(DAY, customer, "a")
            dun.after(DAY, customer, "ab")
        remind.after(0, 7)

    in_handler(app, subscribe)
    park_due_timers(app)
    return SimpleNamespace(app=app, renew=renew, remind=remind)


@pytest.mark.usefixtures("billing")
def test_a_key_finds_its_timers_of_any_function_and_in_any_state():
    plain = [("timer:remind", "7"), ("timer:renew", "7")]
    tuples = [("timer:dun", '["7", "a"]'), ("timer:dun", '["7", "ab"]')]
    assert keys("--key", "7") == plain + tuples
    assert keys("--key", "7", "--scheduled") == plain[1:] + tuples
    assert keys("--key", "7", "--function", "remind") == plain[:1]
    assert keys("--key", "7", "--key", "a") == keys("--key", '["7", "a"]') == tuples[:1]
    assert keys("--key", "a") == keys("--key", "9") == []
    text = run_cli("calls", "list", REFERENCE, "--key", "8").stdout
    assert re.search(r"timer:renew\(8\)\nkey +8\n", text)
    assert "Matching calls: 3." in text


@pytest.mark.usefixtures("billing")
def test_a_key_is_found_by_an_async_client_and_under_a_former_name(
    async_client, expose, database_name
):
    expose(App("renamed", async_client, database=database_name))
    assert (len(keys("--key", "8", "--app", "shop")), keys("--key", "8")) == (3, [])


@pytest.mark.usefixtures("billing")
def test_a_search_that_could_find_nothing_is_refused():
    for options, error in [
        (["--key", ""], "--key is empty"),
        (["--key", "7", "--unknown"], "neither IDs nor --unknown"),
        (["--key", "7", "--function", "renwe"], "its functions are: timer:dun"),
    ]:
        assert error in str(run_cli("calls", "list", REFERENCE, *options).exception)


def test_a_key_is_looked_up_in_the_index(billing, admin, database_name):
    others = range(100, 100 + BALLAST)
    in_handler(billing.app, lambda: [billing.renew.after(DAY, each) for each in others])
    with profiled(admin[database_name]) as operations:
        assert len(keys("--key", "7")) == 4
    assert sum(each["docsExamined"] for each in operations) == 4
    assert sum(each["keysExamined"] for each in operations) <= 4 + len(operations)


def test_an_app_without_keys_is_not_searched(deploy, admin, database_name):
    app = deploy()
    renew = app.timer(name="renew")(lambda customer: None)
    in_handler(app, lambda: renew.after(DAY, 7))
    with profiled(admin[database_name]) as operations:
        result = run_cli("calls", "list", REFERENCE, "--key", "7")
    assert "no index of keys" in result.stderr
    assert "Matching calls: 0." in result.stdout
    assert sum(each["docsExamined"] for each in operations) == 0


def test_a_key_reaches_neither_the_log_nor_status(deploy, caplog):
    caplog.set_level(logging.DEBUG, "saferetry")
    app = deploy()
    remind = app.timer(name="remind", key="mail", retry_for=0.001)(lambda mail: 1 / 0)
    address = "ada@example.com"
    in_handler(app, lambda: remind.after(0, address))
    park_due_timers(app)
    assert "timer:remind" in caplog.text
    assert [each["kind"] for each in problems()] == ["parked_calls"]
    assert address not in caplog.text + str(problems())


@pytest.mark.parametrize("action", ["retry", "discard"])
def test_a_command_leaves_a_timer_that_is_moved_while_it_asks(billing, monkeypatch, action):
    def move(*_args, **_kwargs):
        in_handler(billing.app, lambda: billing.remind.after(DAY, 7))

    monkeypatch.setattr(command, "confirm", move)
    result = run_cli("calls", action, REFERENCE, "--all")
    assert "ed: 0." in result.stdout
    (timer,) = listed("--key", "7", "--function", "remind")
    assert dt.datetime.fromisoformat(timer["due"]) > dt.datetime.now(dt.UTC) + DAY / 2


def test_a_retried_timer_can_still_be_cancelled(billing):
    assert "released: 1." in run_cli("calls", "retry", REFERENCE, "--all", "--yes").stdout
    in_handler(billing.app, lambda: billing.remind.cancel(7))
    assert keys("--key", "7", "--function", "remind") == []


def test_the_advice_for_an_added_key_renews_only_those_who_still_want_it(deploy, database_name):
    old = deploy()
    db = old.client[database_name]
    unkeyed = old.timer(name="renew")(lambda customer: None)
    in_handler(old, lambda: [unkeyed.after(0, each) for each in (7, 8)])
    db.active.insert_one({"_id": 7})

    def bill(customer):
        db.invoices.insert_one({"_id": customer})

    hasty = deploy()
    hasty.timer(name="renew", key="customer")(bill)
    (warning,) = problems()
    assert warning["kind"] == "timers_do_not_fit"
    assert "Give the function a new name=" in warning["remedies"][0]["advice"]
    park_due_timers(hasty)
    (problem,) = problems()
    assert re.search("2 calls parked .* Give the function a new name=", problem["summary"])

    mended = deploy()
    renew = mended.timer(name="renew_by_key", key="customer")(bill)

    @mended.timer(name="renew")
    def hand_over(customer):
        if db.active.find_one(customer):
            renew.after(0, customer)

    retry = problem["remedies"][-1]["command"].split()[1:]
    assert "released: 2." in run_cli(*retry, "--yes").stdout
    with running(mended):
        eventually(lambda: not registry_of(mended).outbox.collection.find_one())
    assert (db.invoices.distinct("_id"), problems()) == ([7], [])
