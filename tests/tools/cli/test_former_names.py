"""Work that is stored under a name which the release no longer has is reported and can be ended."""

import json
import time

import pytest
from bson import Timestamp

from saferetry import App
from saferetry._base.steps import run
from saferetry._worker.health.model import Release
from saferetry._worker.health.problems import problems_in
from saferetry._worker.health.stored import StoredState
from tests.support import eventually
from tests.tools.cli.inspected import REFERENCE, expose
from tests.tools.cli.runner import run_cli
from tests.tools.cli.status_reports import add_handler, database, paste, produce, status

__all__ = ["database", "expose"]

pytestmark = pytest.mark.extended

OLD = {"ts": Timestamp(1, 1)}


def listed(*words):
    result = run_cli(*words[:2], REFERENCE, *words[2:], "--json")
    assert result.exit_code == 0, result.exception
    return [json.loads(line) for line in result.stdout.splitlines()]


def letters(shop, *options):
    found = listed("dead-letters", "list", "--kafka", shop.kafka.address, *options)
    return [(each["origin"], each["state"]) for each in found]


@pytest.fixture
def former(shop):
    """An app that has left one dead letter."""
    app = shop.app()
    add_handler(shop, app, dead_letters=shop.dead)
    produce(shop, "bad", "good")
    shop.consume(app)
    return app


def leave_call(app, function):
    send = app.after_commit(name=function)(lambda _number: None)
    app.once(key="number", name=f"call_{function}")(lambda number: send(int(number)))("7")


def test_the_letters_of_a_renamed_app_can_be_listed_and_discarded(shop, former, expose):
    renamed = expose(App("renamed", former.client, database=shop.db.name))
    add_handler(shop, renamed, dead_letters=shop.dead)
    origin = f"{shop.name}/0/0"
    assert letters(shop) == []
    assert letters(shop, "--app", former.name) == [(origin, "waiting")]
    assert "was renamed" in json.dumps(status(shop)["problems"]["no_offsets"])
    paste(status(shop)["problems"]["other_app"])
    assert "other_app" not in status(shop)["problems"]
    assert letters(shop, "--app", former.name) == [(origin, "discarded")]


def test_the_letters_of_a_topic_without_a_handler_can_be_discarded_but_not_redriven(
    shop, former, expose
):
    expose(App(former.name, former.client, database=shop.db.name))
    where = ("--origin", shop.name, "--dead-letter-topic", shop.dead)
    assert letters(shop, *where) == [(f"{shop.name}/0/0", "waiting")]
    options = (REFERENCE, *where, "--kafka", shop.kafka.address, "--yes")
    assert "has no handler" in str(run_cli("dead-letters", "redrive", *options).exception)
    paste(status(shop)["problems"]["unknown_letters"])
    assert status(shop)["problems"] == {}


def test_a_neighbours_letters_and_calls_are_no_problem_while_it_runs(
    shop, former, database, expose, monkeypatch
):
    leave_call(former, "mail")
    database.saferetry_outbox.update_one({}, {"$rename": {"due": "parked"}})
    app = expose(App("neighbour", former.client, database=database.name))
    add_handler(shop, app, dead_letters=shop.dead)
    app.after_commit(name="mail")(lambda: None)

    def blamed():
        report = StoredState(app.client, database.name).of_app(app.name, release)
        return sum(problem.kind == "other_app" for problem in problems_in(run(report)))

    release = Release({shop.name: shop.dead}, {"mail"})
    assert blamed() == 2
    with shop.running(former):
        eventually(lambda: not blamed())
        assert "other_app" not in status(shop)["problems"]
        with monkeypatch.context() as patch:  # as if it had crashed an hour ago
            patch.setattr("saferetry._base.clock.since_epoch", lambda: time.time() + 3_600)
            assert blamed() == 2
    assert blamed() == 2


def test_what_a_neighbour_is_dealing_with_is_no_problem(shop, former, database, expose):
    for function in ("fresh", "failing", "parked"):
        leave_call(former, function)
    outbox = database.saferetry_outbox
    outbox.update_many({"call": {"$ne": "fresh"}}, {"$set": {"error": "OSError", **OLD}})
    outbox.update_one({"call": "parked"}, {"$rename": {"due": "parked"}})
    app = expose(App("neighbour", former.client, database=database.name))
    app.after_commit(name="fresh")(lambda: None)
    assert status(shop)["problems"] == {}

    outbox.insert_one({"app": former.name, "topic": "events", **OLD})
    assert "1 message overdue" in status(shop)["problems"]["other_app"]["summary"]


@pytest.mark.parametrize("is_app_renamed", [False, True])
def test_waiting_calls_are_discarded_only_on_request(shop, database, expose, is_app_renamed):
    former = shop.app()
    leave_call(former, "mail")
    app = expose(
        App("renamed" if is_app_renamed else former.name, former.client, database=database.name)
    )
    leave_call(app, "send_mail")
    option = ("--app", former.name) if is_app_renamed else ("--unknown",)
    assert listed("calls", "list") == []
    run_cli("calls", "discard", REFERENCE, "--all", "--yes")
    (call,) = listed("calls", "list", *option)
    assert (call["function"], call["args"], call["parked"]) == ("mail", [7], None)
    assert "mail(7)" in run_cli("calls", "list", REFERENCE, *option).stdout
    assert status(shop)["problems"] == {}  # during a rollout, another worker has the function
    database.saferetry_outbox.update_one({"call": "mail"}, {"$set": OLD})
    ((kind, problem),) = status(shop)["problems"].items()
    assert kind == ("other_app" if is_app_renamed else "unknown_calls")
    assert is_app_renamed or "imported lazily" in str(problem)
    paste(problem)
    assert [each["call"] for each in database.saferetry_outbox.find()] == ["send_mail"]


@pytest.mark.parametrize("command", ["list", "redrive"])
def test_the_help_explains_an_origin_where_there_is_no_argument_for_it(command):
    words = run_cli("dead-letters", command, "--help").stdout.replace("│", " ").split()
    assert "Only this topic," in " ".join(words)
