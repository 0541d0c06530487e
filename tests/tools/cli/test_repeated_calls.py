"""A call that kills its worker can be found and removed, and healthy calls like it are safe."""

import datetime as dt
import json
import signal
import uuid
from threading import Event

import pytest
from bson import Timestamp
from pymongo import WriteConcern

from saferetry import App, MongoClient
from saferetry._tools.cli import calls as command
from saferetry.errors import ParkCall, PostponeCall
from tests.support import PATIENCE, eventually
from tests.support.outbox_worker import running
from tests.support.profiler import BALLAST, PAST, excess, profiled
from tests.tools.cli.inspected import REFERENCE, app, expose
from tests.tools.cli.project import project
from tests.tools.cli.runner import run_cli
from tests.tools.cli.shop_commands import text_of

__all__ = ["app", "expose", "project"]

pytestmark = pytest.mark.extended

SERVICE = """
    import os, signal

    app = App("shop", {client}({uri!r}), database={database!r})

    @app.after_commit
    {define} export(report):
        if report == "huge":
            os.kill(os.getpid(), signal.SIGKILL)
        open(report, "w").close()
"""


@pytest.fixture
def outbox(admin, database_name):
    return admin.get_database(
        database_name, write_concern=WriteConcern("majority")
    ).saferetry_outbox


def end_leases(outbox):
    outbox.update_many({"attempts": {"$gt": 0}}, {"$currentDate": {"due": True}})


def calls(verb, *arguments, answer="", exit_code=0):
    result = run_cli("calls", verb, REFERENCE, *arguments, answer=answer)
    assert result.exit_code == exit_code, text_of(result)
    return result


def commit(app, function, *values):
    @app.once(key="values")
    def handle(values):
        for value in values:
            function(value)

    handle(values)


@pytest.mark.parametrize(
    ("client", "define", "error"),
    [("MongoClient", "def", None), ("AsyncMongoClient", "async def", "OSError")],
    ids=["sync", "async after an error"],
)
def test_a_call_that_kills_its_worker_is_logged_listed_and_discarded(
    project, mongod, outbox, app, expose, client, define, error
):
    database = outbox.database.name
    source = SERVICE.format(client=client, define=define, uri=mongod.uri, database=database)
    run = ("run", f"{project.module(source)}:app", "--workers", "4")
    shop = expose(App("shop", app.client, database=database))
    export = shop.after_commit(name="export")(lambda _report: None)
    commit(shop, export, "huge")
    killer = outbox.find_one_and_update({}, {"$set": {"error": error}})

    for _ in range(2):
        with project.worker(*run) as worker:
            assert worker.wait() == -signal.SIGKILL
        end_leases(outbox)
    assert f"export: call {killer['id']} begins attempt 2" in worker.log

    listing = text_of(calls("list"))
    assert f'id {killer["id"]} call export("huge")' in listing
    assert listing.index(killer["id"]) < listing.index("Repeated calls: 1.")
    assert "Parked calls: 0." in listing

    question = text_of(calls("discard", killer["id"], answer="y\n"))
    assert question.index("may be running") < question.index("Continue?")
    assert "Calls discarded: 1." in question

    outbox.insert_one({**killer, "id": "next", "args": ["small"]})
    with project.worker(*run) as worker:
        worker.wait_until(lambda: not outbox.find_one())
        assert worker.terminate() == 0
    assert (project.folder / "small").exists()
    assert "begins attempt" not in worker.log


@pytest.fixture
def healthy(app, outbox):
    """A call that a deployment has interrupted, and that runs again until the test ends."""
    has_begun, may_end = Event(), Event()

    @app.after_commit
    def mail(_order):
        has_begun.set()
        may_end.wait(PATIENCE)

    commit(app, mail, 7)
    outbox.update_one({}, {"$set": {"attempts": 1}})
    with running(app):
        try:
            assert has_begun.wait(PATIENCE)
            yield outbox.find_one()
        finally:
            may_end.set()


def test_only_a_discard_by_id_touches_a_repeated_call(healthy, outbox):
    for verb, choice in [
        ("discard", "--all"),
        ("discard", "--function=mail"),
        ("retry", "--all"),
        ("retry", "--function=mail"),
    ]:
        assert f"There is no parked call to {verb}." in calls(verb, choice, "--yes").stdout
    assert "no parked call" in calls("retry", healthy["id"], "--yes", exit_code=1).stdout
    assert outbox.find_one() == healthy


def test_a_repeated_call_is_no_problem_for_status(healthy):
    assert healthy["attempts"] == 2
    result = run_cli("status", REFERENCE, "--json")
    assert (result.exit_code, json.loads(result.stdout)["problems"]) == (0, [])


def test_the_json_list_has_a_repeated_call_only_by_its_id(healthy):
    assert calls("list", "--json").stdout == ""
    assert calls("list", "--json", "--function=mail").stdout == ""
    copy = json.loads(calls("list", "--json", healthy["id"]).stdout)
    assert (copy["args"], copy["attempts"], copy["parked"]) == ([7], 2, None)


def test_a_repeated_call_is_discarded_although_its_next_attempt_begins_meanwhile(
    healthy, outbox, monkeypatch
):
    def claim(*_args, **_kwargs):
        due = healthy["due"] + dt.timedelta(minutes=1)
        outbox.update_one({}, {"$inc": {"attempts": 1}, "$set": {"due": due}})

    monkeypatch.setattr(command, "confirm", claim)
    assert "Calls discarded: 1." in calls("discard", healthy["id"]).stdout
    assert outbox.find_one() is None


def test_a_first_attempt_is_neither_listed_nor_discarded(healthy, outbox):
    outbox.update_one({}, {"$set": {"attempts": 1}})
    assert calls("list").stdout == "Parked calls: 0.\n"
    assert "no parked call" in calls("discard", healthy["id"], "--yes", exit_code=1).stdout
    assert outbox.find_one() is not None


@pytest.mark.parametrize(
    ("kind", "earlier"), [("calls_overdue", {}), ("calls_failing", {"error": "OSError"})]
)
def test_the_remedies_for_an_overdue_call_lead_to_the_repeated_ones(healthy, outbox, kind, earlier):
    outbox.update_one({}, {"$set": {"ts": Timestamp(1, 1), **earlier}})
    (problem,) = json.loads(run_cli("status", REFERENCE, "--json").stdout)["problems"]
    assert problem["kind"] == kind
    assert problem["remedies"][-1]["command"] == f"saferetry calls list {REFERENCE}"
    assert healthy["id"] in calls("list").stdout


def test_a_repeated_call_of_another_process_still_needs_unknown(healthy, outbox):
    outbox.update_one({}, {"$set": {"call": "of_another_release"}})
    assert calls("list").stdout == "Parked calls: 0.\n"
    assert "no parked call" in calls("discard", healthy["id"], "--yes", exit_code=1).stdout
    assert outbox.find_one() is not None


def test_an_outage_that_repeats_every_call_does_not_flood_the_list(app, outbox):
    commit(app, app.after_commit(name="mail")(lambda _order: None), *range(50))
    outbox.update_many({}, {"$set": {"attempts": 2, "ts": Timestamp(PAST, 1)}})
    lease_end = dt.datetime.now(dt.UTC) + dt.timedelta(minutes=1)
    killer = outbox.find_one_and_update({"args": 25}, {"$set": {"due": lease_end}})
    listing = text_of(calls("list"))
    assert "Repeated calls: 20. There may be more" in listing
    assert killer["id"] in listing
    assert "Repeated calls: 50." in calls("list", *outbox.distinct("id")).stdout


def test_the_commands_do_not_read_the_backlog_behind_a_repeated_call(mongod, outbox, expose):
    database = outbox.database
    with MongoClient(mongod.uri, appName="shop") as client:
        shop = expose(App("shop", client, database=database.name))
        commit(shop, shop.after_commit(name="mail")(lambda _order: None), *range(BALLAST))
        outbox.update_one({"args": 0}, {"$set": {"attempts": 2, "ts": Timestamp(PAST, 1)}})
        with profiled(database) as operations:
            assert "Repeated calls: 1." in calls("list").stdout
            absent = calls("discard", str(uuid.uuid4()), "--yes", exit_code=1)
            assert "no parked call" in absent.stdout
    assert operations
    assert excess(operations, "docsExamined") == []


def test_a_postponed_call_is_listed_with_its_due_time_and_ages_for_the_alerts(app, outbox):
    @app.after_commit
    def notify(_customer):
        raise PostponeCall(3_600)

    commit(app, notify, 7)
    with running(app):
        call = eventually(lambda: outbox.find_one({"error": "PostponeCall"}))
    due = call["due"].replace(tzinfo=dt.UTC).isoformat(timespec="seconds")
    listing = text_of(calls("list"))
    assert f"due {due} attempts 1 error PostponeCall" in listing
    assert "Repeated calls: 1." in listing
    assert json.loads(calls("list", "--json", call["id"]).stdout)["due"] == due

    outbox.update_one({}, {"$set": {"ts": Timestamp(1, 1)}})
    (problem,) = json.loads(run_cli("status", REFERENCE, "--json").stdout)["problems"]
    assert problem["kind"] == "calls_failing"


def test_a_call_that_has_parked_itself_is_listed_and_released(app, outbox):
    errors = [ParkCall()]

    @app.after_commit
    def notify(_customer):
        if errors:
            raise errors.pop()

    commit(app, notify, 7)
    with running(app):
        call = eventually(lambda: outbox.find_one({"error": "ParkCall"}))
        assert "attempts 1 error ParkCall Parked calls: 1." in text_of(calls("list"))
        assert "Calls released: 1." in calls("retry", call["id"], "--yes").stdout
        eventually(lambda: not outbox.find_one())
