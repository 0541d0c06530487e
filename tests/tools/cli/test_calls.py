"""`saferetry calls`: a parked call shows its reason, and can be retried or discarded."""

import datetime as dt
import json
from uuid import UUID

import pytest
from pymongo import WriteConcern

from saferetry import App, AsyncMongoClient, MongoClient
from saferetry._tools.cli import calls as command
from saferetry._worker.runtime.blocking import step_runner_for
from tests.support import eventually
from tests.support.outbox_worker import running
from tests.tools.cli.inspected import REFERENCE, app, expose
from tests.tools.cli.runner import run_cli

__all__ = ["app", "expose"]

LONG_AGO = dt.datetime(2000, 1, 1, tzinfo=dt.UTC)


@pytest.fixture
def outbox(admin, database_name):
    return admin.get_database(
        database_name, write_concern=WriteConcern("majority")
    ).saferetry_outbox


@pytest.fixture
def record(app):
    """Commits a call of a function."""
    calls = {}

    @app.once(key="key")
    def handle(key):
        calls[key]()

    def commit(function, *args, **kwargs):
        key = len(calls)
        calls[key] = lambda: function(*args, **kwargs)
        handle(key)

    return commit


@pytest.fixture
def ids(app, outbox, record):
    """The IDs of two parked calls of `mail`, a parked one of `charge`, and a waiting one."""
    mail = app.after_commit(name="mail")(lambda _number: None)
    charge = app.after_commit(name="charge")(lambda _number: None)
    for number, function in enumerate([mail, mail, charge, mail]):
        record(function, number)
    outbox.update_many({"args": {"$lt": 3}}, {"$rename": {"due": "parked"}})
    return [call["id"] for call in outbox.find().sort("ts")]


def calls(verb, *arguments, answer=""):
    return run_cli("calls", verb, REFERENCE, *arguments, answer=answer)


def listed(*arguments):
    result = calls("list", *arguments, "--json")
    assert result.exit_code == 0, result.exception
    return [json.loads(line) for line in result.stdout.splitlines()]


def parked_ids(*arguments):
    return [call["id"] for call in listed(*arguments)]


@pytest.mark.parametrize(("details", "reason"), [("false", None), ("true", "no price")])
def test_a_parked_call_shows_its_reason_and_runs_once_it_is_retried(
    app, outbox, record, monkeypatch, details, reason
):
    monkeypatch.setenv("SAFERETRY_ERROR_DETAILS", details)
    prices, charged = {}, []

    @app.after_commit
    def charge(order, *, currency, idempotency_key):
        if order not in prices:
            raise ValueError("no price")
        charged.append((currency, idempotency_key))

    record(charge, "order-7", currency="EUR")
    with running(app):
        eventually(lambda: outbox.find_one({"error": "ValueError"}), 60)
        outbox.update_one({}, {"$set": {"first": LONG_AGO}})
        (call,) = eventually(
            lambda: outbox.update_one({"parked": None}, {"$set": {"due": LONG_AGO}}) and listed(),
            60,
        )
        assert (call["args"], call["kwargs"]) == (["order-7"], {"currency": "EUR"})
        assert (call["function"], call["error"], call["reason"]) == ("charge", "ValueError", reason)
        text = calls("list").stdout
        assert 'charge("order-7", currency="EUR")' in text
        assert ("ValueError: no price" in text) == (reason is not None)

        prices["order-7"] = 20
        assert "Calls released: 1." in calls("retry", call["id"], "--yes").stdout
        eventually(lambda: not outbox.find_one(), 60)
    assert charged == [("EUR", call["id"])]


def test_the_list_has_only_the_apps_parked_calls_and_can_be_narrowed(ids, outbox):
    outbox.insert_one({**outbox.find_one({"id": ids[0]}, {"_id": False}), "app": "other"})
    assert parked_ids() == ids[:3]
    assert parked_ids("--function", "mail") == ids[:2]
    assert parked_ids(ids[2].upper(), ids[3]) == [ids[2]]
    assert "no attempt has ended" in calls("list").stdout


def test_users_data_is_escaped_and_fits_the_terminal(app, outbox, record):
    record(
        app.after_commit(name="mail")(lambda *_args: None), "\x9b2J[bold]", UUID(int=7), "x" * 9_000
    )
    failure = {"error": "OSError", "reason": "\x1b[2J"}
    outbox.update_one({}, {"$rename": {"due": "parked"}, "$set": failure})
    lines = calls("list").stdout.splitlines()
    assert all(line.isprintable() and len(line) <= 80 for line in lines)
    assert len(lines) < 20
    assert "[bold]" in "".join(lines)
    assert listed()[0]["args"][2] == "x" * 9_000


@pytest.mark.parametrize("verb", ["retry", "discard"])
@pytest.mark.parametrize(
    ("choice", "left"), [("ID", [1, 2]), ("--function=mail", [2]), ("--all", [])]
)
def test_a_change_covers_the_chosen_parked_calls_and_can_be_repeated(
    ids, outbox, verb, choice, left
):
    waiting = outbox.find_one({"id": ids[3]})
    arguments = [ids[0], ids[3]] if choice == "ID" else [choice]
    first = calls(verb, *arguments, answer="y\n")
    assert f"Parked calls to {verb}: {3 - len(left)}." in first.stdout
    again = calls(verb, *arguments)
    assert again.stdout == f"There is no parked call to {verb}.\n"
    assert first.exit_code == again.exit_code == int(choice == "ID")
    assert parked_ids() == [ids[number] for number in left]
    assert outbox.count_documents({}) == (4 if verb == "retry" else 1 + len(left))
    assert outbox.find_one({"id": ids[3]}) == waiting


def test_a_retry_by_id_succeeds_only_for_a_parked_call(ids):
    assert calls("retry", ids[0], "--yes").exit_code == 0
    waiting = calls("retry", ids[3], "--yes")
    assert waiting.exit_code == 1
    assert "Only a parked call can be retried" in waiting.output


@pytest.mark.parametrize(("verb", "outcome"), [("retry", "released"), ("discard", "discarded")])
def test_a_change_goes_in_batches_and_a_terminal_shows_its_progress(
    ids, monkeypatch, verb, outcome
):
    monkeypatch.setattr(command, "_CALLS_PER_COMMAND", 2)
    monkeypatch.setenv("TTY_COMPATIBLE", "1")
    monkeypatch.setenv("TERM", "xterm")
    result = calls(verb, "--all", "--yes")
    assert result.stdout.endswith(f"Calls {outcome}: 3.\n")
    assert "3/3" in result.stderr
    assert parked_ids() == []


def test_a_discard_by_id_succeeds_only_if_it_deletes_the_call(ids):
    assert calls("discard", ids[0], "--yes").exit_code == 0
    waiting = calls("discard", ids[3], "--yes")
    assert waiting.exit_code == 1
    assert "may still run" in waiting.output


@pytest.mark.parametrize("verb", ["retry", "discard"])
def test_a_change_by_id_fails_if_the_call_is_released_meanwhile(ids, outbox, monkeypatch, verb):
    def release(*_args, **_kwargs):
        outbox.update_one({"id": ids[0]}, {"$rename": {"parked": "due"}, "$set": {"attempts": 0}})

    monkeypatch.setattr(command, "confirm", release)
    result = calls(verb, ids[0])
    assert "ed: 0." in result.stdout
    assert result.exit_code == 1


@pytest.mark.parametrize("verb", ["retry", "discard"])
@pytest.mark.parametrize("answer", ["n\n", ""])
def test_nothing_changes_without_consent(ids, verb, answer):
    assert calls(verb, "--all", answer=answer).exit_code != 0
    assert parked_ids() == ids[:3]


@pytest.mark.parametrize("verb", ["retry", "discard"])
def test_calls_that_change_during_the_question_are_left_alone(ids, outbox, monkeypatch, verb):
    changed = []

    def change_meanwhile(*_args, **_kwargs):
        outbox.update_one({"id": ids[0]}, {"$rename": {"parked": "due"}, "$set": {"attempts": 1}})
        outbox.update_one({"id": ids[1]}, {"$set": {"parked": LONG_AGO}})
        outbox.update_one({"id": ids[3]}, {"$rename": {"due": "parked"}})
        changed.extend(outbox.find({"call": "mail"}))

    monkeypatch.setattr(command, "confirm", change_meanwhile)
    assert "ed: 1.\nThe others had been" in calls(verb, "--all").stdout
    assert list(outbox.find({"call": "mail"})) == changed


def test_a_lost_reply_does_not_spoil_a_change(ids, app, expose, proxy, database_name):
    lossy = proxy()
    with MongoClient(lossy.uri(database_name)) as client:
        expose(App(app.name, client))
        lossy.arm(command="update", times=1)
        text = calls("retry", "--all", "--yes").stdout
    assert "This app has no function charge" in text
    assert text.endswith("Calls released: 3.\n")


def test_the_commands_work_on_an_async_client(ids, app, expose, mongod, database_name):
    def close():
        yield client.close

    client = AsyncMongoClient(mongod.uri)
    expose(App(app.name, client, database=database_name))
    try:
        calls("retry", ids[0], "--yes")
        calls("discard", ids[1], "--yes")
        assert parked_ids() == [ids[2]]
    finally:
        step_runner_for(client)(close())


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ([], "give IDs, --function or --all"),
        ([str(UUID(int=7)), "--all"], "either IDs or --all"),
        (["order-7"], "not a call's ID"),
        ([""], "not a call's ID"),
        (["--function", "mial"], "its functions are: charge, mail"),
        (["--function", ""], "its functions are: charge, mail"),
    ],
)
def test_an_unclear_choice_is_refused(ids, arguments, cause):
    result = calls("discard", *arguments, "--yes")
    assert result.exit_code != 0
    assert cause in f"{result.exception} {result.output}"
    assert parked_ids() == ids[:3]
