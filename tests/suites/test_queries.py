"""No query of saferetry's reads more as its collections grow. MongoDB's profiler sees them all."""

import datetime as dt
import json
from uuid import uuid4

import pytest
from bson import Timestamp
from pymongo import WriteConcern

from saferetry import App, MongoClient
from saferetry._base.steps import run
from saferetry._worker.health import gauges
from saferetry._worker.outbox.calls.parked import find_parked
from saferetry._worker.outbox.relay.lease import Lease
from saferetry._worker.outbox.relay.pending import PendingMessages
from saferetry._worker.outbox.relay.spans import Place, Span
from saferetry._worker.outbox.report import report_on
from saferetry._worker.registry import registry_of
from tests.support import CommandLog, eventually, fail_command
from tests.support.outbox_worker import running
from tests.support.profiler import BALLAST, PAST, excess, profiled
from tests.tools.cli.inspected import REFERENCE, expose
from tests.tools.cli.runner import run_cli

__all__ = ["expose"]

TIMEOUT = 60
FUTURE = dt.datetime(2200, 1, 1, tzinfo=dt.UTC)


@pytest.fixture
def database(admin, database_name):
    return admin.get_database(database_name, write_concern=WriteConcern("majority"))


def collections_of(operations):
    return {each["ns"].partition(".saferetry_")[2] for each in operations}


def add_to_outbox(database, app, **fields):
    database.saferetry_outbox.insert_many(
        {"app": app, "id": str(uuid4()), "ts": Timestamp(0, 0), **fields} for _ in range(BALLAST)
    )


def add_calls(database, app, name, **schedule):
    add_to_outbox(database, app, call=name, args=[], kwargs={}, attempts=1, **schedule)


def use_indexes_of_0_3(outbox):
    outbox.drop_indexes()
    outbox.create_index(["app", "topic", "ts"])
    outbox.create_index(["app", "due"], partialFilterExpression={"due": {"$exists": True}})


@pytest.fixture
def log():
    return CommandLog()


@pytest.fixture
def app(mongod, database, log, expose):
    """An app with the functions `mail` and `charge`, and a call of the first in its outbox."""
    with MongoClient(mongod.uri, appName=f"shop{database.name}", event_listeners=[log]) as client:
        app = App("shop", client, database=database.name)
        mail = app.after_commit(name="mail")(lambda: None)
        app.after_commit(name="charge")(lambda: None)
        app.once(key="key")(lambda key: mail())("first")
        yield expose(app)


def wait_for_polls(log, count):
    log.clear()
    eventually(lambda: log.sends("findAndModify") >= count, TIMEOUT)


@pytest.mark.parametrize("is_upgraded", [False, True])
def test_the_outboxs_loops_read_only_what_they_deliver(app, database, log, is_upgraded):
    outbox = database.saferetry_outbox
    if is_upgraded:
        use_indexes_of_0_3(outbox)
    add_calls(database, "shop", "unknown", due=PAST)
    add_calls(database, "shop", "mail", due=FUTURE)
    add_calls(database, "shop", "mail", parked=PAST)
    add_calls(database, "other", "mail", due=PAST)
    add_to_outbox(database, "shop", topic="events")
    with running(app):
        eventually(lambda: len(outbox.index_information()) == 4, TIMEOUT)
        wait_for_polls(log, 1)
        with profiled(database) as operations, app.client.start_session() as session:
            outbox.update_one({"call": "mail", "due": FUTURE}, {"$set": {"due": PAST}})
            wait_for_polls(log, 4)
            store = registry_of(app).outbox
            messages = PendingMessages(store, Lease(store), session)
            assert run(messages.topics()) == ["events"]
            ids = [message["_id"] for message in run(messages.oldest("events", 2))]
            assert run(messages.leftovers(ids))
            run(messages.take_charge(ids, 0))
            run(messages.mark(ids[0], "INVALID_RECORD"))
            if not is_upgraded:  # no relay runs here, which would add the index
                span = Span(Place("events", 0), 0, 0, 1)
                run(messages.hold({span: ids[:1]}))
                assert run(messages.held()) == [span]
                run(messages.delete_held(span))
            run(messages.delete(ids))
    assert any("findAndModify" in each["command"] for each in operations)
    assert excess(operations, "docsExamined", "keysExamined") == []


def test_workers_do_without_the_index_that_they_cannot_add(app, database, admin, log, caplog):
    use_indexes_of_0_3(database.saferetry_outbox)
    name = f"shop{database.name}"
    with fail_command(admin, app_name=name, commands=["createIndexes"], errorCode=13), running(app):
        eventually(lambda: "cannot add the index" in caplog.text, TIMEOUT)
        wait_for_polls(log, 2)
        assert app.status().ready
    assert (database.saferetry_outbox.find_one(), log.sends("createIndexes")) == (None, 0)


def test_the_backlog_is_counted_without_reading_it(app, database):
    add_calls(database, "shop", "mail", due=PAST)
    add_calls(database, "other", "mail", parked=PAST)
    add_to_outbox(database, "shop", topic="events")
    database.saferetry_outbox.update_one({"call": "mail"}, {"$rename": {"due": "parked"}})
    with profiled(database) as operations:
        assert app.backlog()["parked"] == 1
        assert len(run(report_on(registry_of(app).outbox)).functions) == 1
        assert "Parked calls: 1." in run_cli("calls", "list", REFERENCE).stdout
        assert "released: 1." in run_cli("calls", "retry", REFERENCE, "--all", "--yes").stdout
        assert app.retry_parked() == 0
    assert collections_of(operations) == {"outbox"}
    assert excess(operations, "docsExamined") == []


def test_neither_a_claim_nor_a_gauge_reads_the_scheduled_timers(app, database, log, monkeypatch):
    monkeypatch.setattr(gauges, "is_exported", True)
    monkeypatch.setattr(gauges, "_MAX_SCHEDULED", 50)
    expire = app.timer(name="expire")(lambda: None)
    app.timer(name="fail")(lambda: 1 / 0)
    app.once(key="key", name="reserve")(lambda key: expire.after(0))("due")
    due = database.saferetry_outbox.find_one({"delay": 0}, {"_id": False})
    database.saferetry_outbox.insert_one(due | {"call": {"scheduled": "timer:fail"}})
    database.saferetry_outbox.insert_many(
        due | {"app": owner, "call": {"scheduled": name}, "due": FUTURE + dt.timedelta(seconds=n)}
        for n in range(BALLAST)
        for owner, name in [("shop", "timer:expire"), ("shop", "timer:gone"), ("other", "timer:x")]
    )
    with profiled(database) as operations, running(app):
        eventually(lambda: gauges.problems() and gauges.outbox_items(), TIMEOUT)
        wait_for_polls(log, 6)
        assert gauges.problems()["shop", "unknown_calls"] == 1
        assert gauges.outbox_items()["shop", "scheduled"] == 2 * 50
    assert excess(operations, "docsExamined", "keysExamined") == []

    with profiled(database) as operations:
        report = json.loads(run_cli("status", REFERENCE, "--json").stdout)
        assert report["outbox"]["scheduled"] == app.backlog()["scheduled"] == 2 * BALLAST
        assert "timer:fail" in run_cli("calls", "list", REFERENCE).stdout
    assert excess(operations, "docsExamined") == []


@pytest.mark.parametrize("is_parked_older", [True, False])
def test_no_order_of_parked_and_waiting_calls_makes_a_report_read_both(
    app, database, is_parked_older
):
    states = ["parked"] * BALLAST + ["due"] * 3 * BALLAST
    database.saferetry_outbox.delete_many({})
    database.saferetry_outbox.insert_many(
        {"app": "shop", "id": "", "ts": Timestamp(1, n), "call": f"f{n % 5}", "attempts": 1}
        | {state: PAST}
        for n, state in enumerate(states if is_parked_older else reversed(states))
    )
    store = registry_of(app).outbox
    with profiled(database) as operations:
        assert run(report_on(store)).backlog["parked"] == len(run(find_parked(store))) == BALLAST
    assert max(each["docsExamined"] for each in operations) <= BALLAST


def test_calls_are_reported_without_their_index(app, database):
    use_indexes_of_0_3(database.saferetry_outbox)
    add_calls(database, "shop", "mail", parked=PAST)
    store = registry_of(app).outbox
    report = run(report_on(store))
    assert (report.backlog["calls"], report.functions[0].count) == (1, 1)
    assert report.backlog["parked"] == len(run(find_parked(store))) == BALLAST


def test_handlers_consumers_and_their_commands_read_only_their_own(shop, database, expose):
    app = expose(shop.app())
    broken = {b"b", b"c", b"d"}

    @app.once(key="value")
    def store(value):
        app.client[database.name].effects.insert_one({"value": value})

    @app.topic(shop.name, dead_letters=shop.dead)
    def handle(message):
        if message.value() in broken:
            raise ValueError
        store(message.value().decode())

    def command(*words):
        kafka = [] if words[0] == "records" else ["--kafka", shop.kafka.address]
        result = run_cli(*words, *kafka)
        assert result.exit_code == 0, (result.output, result.exception)

    numbers = range(BALLAST)
    database.saferetry_records.insert_many(
        {"_id": {"app": app.name, "handler": "store", "key": str(each)}} for each in numbers
    )
    database.saferetry_progress.insert_many(
        {"_id": {"app": "other", "topic": shop.name, "id": "", "partition": each}, "next": 0}
        for each in numbers
    )
    database.saferetry_redriven.insert_many(
        {"_id": {"app": app.name, "origin": f"{shop.name}/0/9", "digest": str(each)}, "at": PAST}
        for each in numbers
    )
    for value in "abcd":  # the embedded broker's end offset counts batches
        shop.produce(value)
    with profiled(database) as consuming:
        shop.consume(app)
        store("direct")
    broken.clear()
    # Only these commands leave records that have been dealt with, so the first adds the index.
    command("dead-letters", "discard", REFERENCE, "--origin", f"{shop.name}/0/1", "--yes")
    with profiled(database) as repairing:
        command("dead-letters", "list", REFERENCE)
        command("dead-letters", "redrive", REFERENCE, "--yes")
        command("status", REFERENCE)
        command("records", "show", REFERENCE, "handle", f"{shop.name}/0/0")
        command("records", "forget", REFERENCE, "store", "direct", "--yes")
        command("seek", REFERENCE, shop.name, "--from", "earliest", "--yes")
        command("skip", REFERENCE, shop.name, "--partition", "0", "--through", "0", "--yes")
    for operations in consuming, repairing:
        assert collections_of(operations) >= {"records", "progress", "redriven"}
        assert excess(operations, "docsExamined", "keysExamined") == []
