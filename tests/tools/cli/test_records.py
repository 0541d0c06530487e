"""`saferetry records`: finding the record of a key, and forgetting it."""

import datetime as dt
import json
from uuid import UUID

import pytest
from bson import ObjectId
from pymongo import WriteConcern

from saferetry import App, MongoClient
from saferetry._tools.cli import records as command
from saferetry.testing import make_message
from tests.compatibility import fixtures
from tests.support import eventually
from tests.support.encryption import ALGORITHM, auto_encryption, client_encryption
from tests.tools.cli.inspected import REFERENCE, app, async_client, expose
from tests.tools.cli.runner import run_cli

__all__ = ["app", "async_client", "expose"]

pytestmark = pytest.mark.extended

ID = UUID("a1b2c3d4-0000-4000-8000-00000000000f")
OBJECT_ID = ObjectId("65f000000000000000abcdef")


@pytest.fixture
def database(admin, database_name):
    return admin.get_database(database_name, write_concern=WriteConcern("majority"))


@pytest.fixture
def runs():
    return []


@pytest.fixture
def refund(app, runs):
    @app.once(key="order")
    def refund(order):
        runs.append(order)
        return f"receipt {len(runs)}"

    return refund


def show(*arguments):
    result = run_cli("records", "show", REFERENCE, *arguments, "--json")
    assert result.exit_code == 0, result.exception
    return [json.loads(line) for line in result.stdout.splitlines()]


def states(*arguments):
    return [answer["state"] for answer in show(*arguments)]


def forget(*arguments, answer=""):
    return run_cli("records", "forget", REFERENCE, *arguments, answer=answer)


def test_a_record_has_the_time_and_the_result_of_its_call(refund, admin):
    before = admin.admin.command("hello")["localTime"].replace(microsecond=0, tzinfo=dt.UTC)
    refund(7)
    after = admin.admin.command("hello")["localTime"].replace(tzinfo=dt.UTC)
    ((record,),) = [answer["records"] for answer in show("refund", "7")]
    called = dt.datetime.fromisoformat(record["called"])
    assert before <= called <= after
    assert dt.datetime.fromisoformat(record["expires"]) - called == dt.timedelta(days=14)
    assert record["result"] == "receipt 1"


def test_keys_are_found_as_people_write_them(refund):
    for key in (7, ID, OBJECT_ID, ("eü", 7, (ID, 1)), b"\xff", "[1]"):
        refund(key)
    typed = [
        "7",
        str(ID).upper(),
        ID.hex,
        repr(ID),
        repr(OBJECT_ID),
        str(OBJECT_ID).upper(),
        f'["eü",7,["{ID.hex}", 1]]',
        "ff",
        "[1]",
    ]
    assert states("refund", *typed) == ["completed"] * len(typed)


@pytest.mark.parametrize("key", [("region", "order"), lambda region, order: (region, order)])
def test_a_composite_key_is_given_as_parts_or_as_an_array(app, key):
    app.once(key=key, name="ship")(lambda region, order: "shipped")("eu", 7)
    assert states("ship", "eu", "7") == ["completed"]
    assert states("ship", '["eu", 7]', '["eu", 8]') == ["completed", "unknown"]


def test_a_missing_record_is_not_taken_for_proof(refund):
    (answer,) = show("refund", "8")
    assert answer["state"] == "unknown"
    assert "expired" in answer["notes"][0]


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (("refnud", "7"), "no handler 'refnud', and no records of one. Its handlers are: refund"),
        (("ship", "7"), "has 2 parts (region, order)"),
        (("refund", ""), "cannot be empty"),
        (("refund", "\udcff"), "as hex"),
    ],
)
def test_bad_input_is_refused_instead_of_answered(app, refund, arguments, error):
    app.once(key=("region", "order"), name="ship")(lambda region, order: None)
    assert error in str(run_cli("records", "show", REFERENCE, *arguments).exception)


def test_the_records_of_subclasses_are_found_and_can_be_forgotten_alone(app):
    class Shop:
        @app.once(key="order")
        def close(self, order):
            return "closed"

    class Outlet(Shop):
        pass

    Shop().close(7)
    Outlet().close(7)
    (answer,) = show("close", "7")
    _own, inherited = (record["handler"] for record in answer["records"])
    assert inherited.endswith("Outlet.close")
    forget(inherited, "7", "--yes")
    assert [record["handler"] for record in show("close", "7")[0]["records"]] == ["close"]


def test_a_message_is_found_by_its_position_also_in_a_batch(app):
    @app.once()
    def add(messages):
        return "added"

    add(make_message(b"a", topic="orders", offset=1))
    add([make_message(b"b", topic="orders", offset=offset) for offset in (2, 3)])
    answers = show("add", "orders/0/1", "orders/0/3", "orders/0/4")
    assert [answer["state"] for answer in answers] == ["completed", "completed", "unknown"]
    assert answers[1]["records"][0]["called"] is not None


def test_a_topic_handler_is_answered_from_its_offsets(app, database):
    app.topic("orders")(lambda message: None)
    partition = {"app": app.name, "topic": "orders", "id": "x"}
    moved = {"moved_to": "another cluster"}
    database.saferetry_progress.insert_many(
        [
            {"_id": {**partition, "partition": 0}, "next": 5},
            {"_id": {**partition, "partition": 1}, "next": 5, "replays": [5]},
            {"_id": {**partition, "partition": 2}, "next": 5},
            {"_id": {**partition, "id": "recreated", "partition": 2}, "next": 0},
            {"_id": {**partition, "partition": 4}, "next": 5, "dead": 4},
            {"_id": {**partition, "partition": 5}, "next": 5},
            {"_id": {**partition, "id": "left", "partition": 5}, "next": 9, "refused": moved},
        ]
    )
    expected = {
        "orders/0/4": "passed",
        "orders/0/5": "pending",
        "orders/1/5": "unknown",
        "orders/2/4": "unknown",
        "orders/3/0": "unknown",
        "orders/4/3": "passed",
        "orders/4/4": "failed",
        "orders/5/4": "unknown",
        "7": "unknown",
    }
    assert dict(zip(expected, states("<lambda>", *expected), strict=True)) == expected
    assert "saferetry seek" in str(forget("<lambda>", "orders/0/4", "--yes").exception)


@pytest.mark.parametrize("release", ["records_0_2", "stored_0_3"])
def test_every_record_of_an_earlier_release_is_found(release, app, database):
    stored = fixtures.load(release)["saferetry_records"]
    stored = [each for each in stored if each["_id"]["app"] == stored[0]["_id"]["app"]]
    app.name = stored[0]["_id"]["app"]
    database.saferetry_records.insert_many(stored)
    for handler in {each["_id"]["handler"] for each in stored}:
        keys = [each["_id"]["key"] for each in stored if each["_id"]["handler"] == handler]
        result = run_cli("records", "show", "--json", REFERENCE, handler, "--", *keys)
        found = [json.loads(line)["records"][0] for line in result.stdout.splitlines()]
        assert [(each["key"], each["called"]) for each in found] == [(key, None) for key in keys]


def test_forget_asks_deletes_only_that_key_and_can_be_repeated(refund, runs):
    refund(7)
    refund(8)
    assert forget("refund", "7", answer="n\n").exit_code == 1
    assert states("refund", "7") == ["completed"]
    assert "Records deleted: 1." in forget("refund", "7", answer="y\n").stdout
    again = forget("refund", "7")
    assert (again.exit_code, again.stdout.splitlines()[-1]) == (0, "There is no record to forget.")
    refund(7)
    refund(8)
    assert runs == [7, 8, 7]


def test_forget_keeps_a_record_that_was_written_while_it_asked(refund, database, monkeypatch):
    def call_again(*_arguments, **_options):
        database.saferetry_records.delete_many({})
        refund(7)

    refund(7)
    earlier = dt.datetime.now(dt.UTC) + dt.timedelta(days=1)
    database.saferetry_records.update_many({}, {"$set": {"expires": earlier}})
    monkeypatch.setattr(command, "confirm", call_again)
    assert "Records deleted: 0." in forget("refund", "7").stdout
    assert states("refund", "7") == ["completed"]


def test_an_app_with_an_async_client(app, refund, async_client, database_name, expose):
    refund(7)
    refund(8)
    expose(App(app.name, async_client, database=database_name))
    assert states("refund", "7") == ["completed"]
    forget("refund", "7", "--yes")
    assert states("refund", "7", "8") == ["unknown", "completed"]


def test_the_output_is_escaped_and_fits_a_terminal(app):
    key = "\x1b[2J[bold]" + "k" * 200
    app.once(key="order", name="echo")(lambda order: order * 9)(key)
    printed = run_cli("records", "show", REFERENCE, "echo", key, "other").stdout
    assert "\x1b" not in printed
    assert r"\x1b[2J[bold]" in printed
    assert max(map(len, printed.splitlines())) <= 80


def test_a_declined_message_is_named_and_can_be_forgotten(app, database, runs):
    @app.once(key="order")
    def ship(order, message):
        runs.append(order)
        app.client[database.name].payments.find_one(order)

    message = make_message("unpaid")
    for order in (7, 70, 7, 70):
        ship(order, message)
    (answer,) = show("ship", "7")
    assert (answer["state"], answer["records"]) == ("unknown", [])
    assert "left the key unused: 1." in answer["notes"][-1]

    assert "Records deleted: 1." in forget("ship", "7", "--yes").stdout
    for order in (7, 70):
        ship(order, message)
    assert runs == [7, 70, 7]


def test_a_record_can_be_forgotten_after_the_key_of_its_result_is_deleted(mongod, database, expose):
    options = auto_encryption(database.name, key_expiration_ms=1)
    with (
        MongoClient(mongod.uri, auto_encryption_opts=options) as client,
        client_encryption(database.client, database.name) as encryption,
    ):
        app = expose(App("clinic", client, database=database.name))
        key = encryption.create_data_key("local")
        database.patients.insert_one({"ssn": encryption.encrypt("078-05-1120", ALGORITHM, key)})

        @app.once(key="visit")
        def look_up(visit):
            return client[database.name].patients.find_one()["ssn"]

        look_up(7)
        encryption.delete_key(key)
        eventually(lambda: show("look_up", "7")[0]["records"][0]["result"] is None)
        assert forget("look_up", "7", "--yes").exit_code == 0
    assert database.saferetry_records.count_documents({}) == 0
