"""Work that 0.2 finished is skipped, and its results are returned."""

import subprocess
import sys

import pytest
from pymongo import WriteConcern

from saferetry import AsyncMongoClient, MongoClient
from saferetry.errors import KeyReusedError
from tests.compatibility import fixtures, script_0_2
from tests.compatibility import handlers_0_2 as service

STORED = fixtures.load("records_0_2")
RESULTS = dict(STORED["results"])


@pytest.fixture(scope="module")
def database(mongod, admin):
    """The records as 0.2 left them, with the service connected."""
    database = admin.get_database(service.DATABASE, write_concern=WriteConcern("majority"))
    database.command("createIndexes", "saferetry_records", indexes=STORED["indexes"])
    database.saferetry_records.insert_many(STORED["saferetry_records"])
    with MongoClient(mongod.uri) as service.app.client:
        yield database
    admin.drop_database(database)


@pytest.fixture(autouse=True)
def no_executions_yet(database):
    service.executions.clear()


@pytest.mark.parametrize("name", sorted(RESULTS.keys() | service.CALLS.keys()))
def test_a_finished_call_is_skipped_and_returns_the_same_value_and_type(name):
    assert repr(service.CALLS[name]()) == RESULTS[name]
    assert service.executions == []


async def test_finished_async_calls_are_skipped(mongod):
    async with AsyncMongoClient(mongod.uri) as service.async_app.client:
        assert await service.async_calls() == STORED["async_results"]
    assert service.executions == []


def test_a_finished_call_of_a_script_is_skipped(mongod):
    output = subprocess.check_output([sys.executable, script_0_2.__file__, mongod.uri], text=True)
    assert output.splitlines() == STORED["script_output"]


@pytest.mark.parametrize(
    ("name", "call"),
    [
        ("key: int", lambda: service.by_key("42")),
        ("argument: int", lambda: service.with_argument(value=20.0, key="int")),
        ("argument: tuple", lambda: service.with_argument("tuple", [1, 2])),
        ("argument: OrderedDict", lambda: service.with_argument("OrderedDict", {"a": 2, "b": 1})),
        ("argument: empty dict", lambda: service.with_argument("empty dict", {"_id": service.OBJECT_ID})),  # added by an insert
        ("argument: default omitted", lambda: service.with_every_parameter_kind("omitted", 1)),
        ("message: confluent-kafka", lambda: service.on_message(service.aiokafka_message(1))),
    ],
)
def test_an_equivalent_call_is_skipped(name, call):
    assert repr(call()) == RESULTS[name]
    assert service.executions == []


@pytest.mark.parametrize(
    "call",
    [
        pytest.param(lambda: service.with_argument("int", 21), id="argument"),
        pytest.param(lambda: service.with_same("omitted", 21, None), id="argument named in same"),
        pytest.param(lambda: service.on_message(service.confluent_message(1, b"pen")), id="message"),
        pytest.param(lambda: service.Account(service.app.client.other.effects).credit("tenant", 20), id="database"),
        pytest.param(lambda: service.declined("k", 21), id="failure"),
    ],
)
def test_different_work_under_a_stored_key_is_refused(call):
    with pytest.raises(KeyReusedError):
        call()
    assert service.executions == []


def test_a_call_that_raised_is_not_finished_and_now_runs_once(database):
    assert service.may_raise("k", None) == service.may_raise("k", None)
    assert database.effects.count_documents({}) == 1
