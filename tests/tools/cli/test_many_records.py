"""`saferetry records` with more keys than one command takes."""

import json

import pytest
from pymongo import WriteConcern

from saferetry import App, MongoClient
from tests.support import eventually
from tests.support.encryption import ALGORITHM, auto_encryption, client_encryption
from tests.support.profiler import profiled
from tests.tools.cli.inspected import REFERENCE, expose
from tests.tools.cli.runner import run_cli

__all__ = ["expose"]

pytestmark = pytest.mark.extended

KEYS = [f"{number * 7919:024x}" for number in range(1000)]  # as ObjectIds are stored


@pytest.fixture
def records(mongod, admin, database_name, expose, log):
    with MongoClient(mongod.uri, appName="shop", event_listeners=[log]) as client:
        app = expose(App("shop", client, database=database_name))
        app.once(key="order", name="refund")(lambda order: "paid")("first")
        majority = WriteConcern("majority")
        stored = admin[database_name].get_collection("saferetry_records", write_concern=majority)
        first = stored.find_one_and_delete({})
        stored.insert_many(
            {**first, "_id": {**first["_id"], "key": key}, "result": key} for key in KEYS
        )
        log.clear()
        yield stored


def test_forget_needs_few_commands_and_reads_only_its_records(records, log):
    with profiled(records.database) as operations:
        result = run_cli("records", "forget", REFERENCE, "refund", *KEYS[::2], "--yes")
    assert "Records deleted: 500." in result.stdout
    assert sorted(records.distinct("_id.key")) == KEYS[1::2]
    assert log.sends("find", "getMore", "delete") < 20
    assert sum(each["docsExamined"] for each in operations) < 1100


def test_each_key_gets_its_own_answer_in_the_given_order(records):
    typed = [
        spelling
        for key in reversed(KEYS[:150])
        for spelling in (f"ObjectId('{key.upper()}')", f"{key}-unknown", key)
    ]
    result = run_cli("records", "show", REFERENCE, "refund", *typed, "--json")
    answers = [json.loads(line) for line in result.stdout.splitlines()]
    assert [answer["key"] for answer in answers] == typed
    assert [[record["result"] for record in answer["records"]] for answer in answers] == [
        results for key in reversed(KEYS[:150]) for results in ([key], [], [key])
    ]
    assert result.stderr == ""


def test_an_unreadable_result_leaves_those_of_the_other_keys(mongod, admin, database_name, expose):
    database = admin.get_database(database_name, write_concern=WriteConcern("majority"))
    options = auto_encryption(database_name, key_expiration_ms=1)
    with (
        MongoClient(mongod.uri, auto_encryption_opts=options) as client,
        client_encryption(admin, database_name) as encryption,
    ):
        keys = [encryption.create_data_key("local") for _ in range(2)]
        for number, key in enumerate(keys):
            name = encryption.encrypt(f"patient {number}", ALGORITHM, key)
            database.patients.insert_one({"_id": number, "name": name})

        @expose(App("clinic", client, database=database_name)).once(key="number")
        def name_of(number):
            return client[database_name].patients.find_one(number)["name"]

        def results():
            shown = run_cli("records", "show", REFERENCE, "name_of", "0", "1", "--json").stdout
            return [json.loads(line)["records"][0]["result"] for line in shown.splitlines()]

        name_of(0)
        name_of(1)
        encryption.delete_key(keys[0])
        eventually(lambda: results() == [None, "patient 1"])
        result = run_cli("records", "forget", REFERENCE, "name_of", "0", "1", "--yes")
    assert "Records deleted: 2." in result.stdout
