"""Work that 0.3 finished is skipped, and its results are returned with their types."""

import datetime as dt
from decimal import Decimal

import pytest
from bson import ObjectId

from saferetry import AsyncMongoClient, Message, MongoClient
from saferetry.errors import KeyReusedError
from tests.compatibility import handlers_0_3 as service
from tests.compatibility.handlers_0_2 import MOMENT, aiokafka_message, confluent_message
from tests.compatibility.harness.release import restore_0_3

RESULTS = dict(restore_0_3.load()["results"])


@pytest.fixture(scope="module")
def database(mongod, admin):
    with restore_0_3.restored(admin) as database, MongoClient(mongod.uri) as client:
        service.connect(client)
        yield database


@pytest.fixture(autouse=True)
def no_executions_yet(database):
    service.executions.clear()


@pytest.mark.parametrize("name", sorted(RESULTS.keys() - {"async"} | service.CALLS.keys()))
def test_a_finished_call_is_skipped_and_returns_the_same_value_and_type(name):
    assert service.describe(service.CALLS[name]()) == RESULTS[name]
    assert service.executions == []


@pytest.mark.parametrize("name", sorted(service.RESULTS.keys() - {"InsertOneResult"}))  # which has no equality
def test_a_typed_result_equals_what_the_handler_returned(name):
    _, returned = service.RESULTS[name]
    result = service.CALLS[f"result: {name}"]()
    assert (type(result), result) == (type(returned), returned)
    assert service.executions == []


async def test_finished_async_calls_are_skipped(mongod):
    async with AsyncMongoClient(mongod.uri) as client:
        service.connect_async(client)
        assert service.describe(await service.async_calls()) == RESULTS["async"]
    assert service.executions == []


@pytest.mark.parametrize(
    ("name", "call"),
    [
        ("key: tuple of paths", lambda: service.pay(order=service.Order(id=7, total=Decimal(20), note=""), tenant="north")),
        ("argument: ObjectId in _id", lambda: service.with_argument("ObjectId in _id", {})),
        ("argument: microseconds", lambda: service.with_argument("microseconds", MOMENT.astimezone(dt.UTC))),
        ("message: confluent-kafka", lambda: service.on_message(message=aiokafka_message(1))),
        ("message: by keyword", lambda: service.on_message(confluent_message(2))),
        ("message: aiokafka", lambda: service.on_message(Message(confluent_message(3), "book"))),
    ],
)
def test_an_equivalent_call_is_skipped(name, call):
    assert service.describe(call()) == RESULTS[name]
    assert service.executions == []


@pytest.mark.parametrize(
    "call",
    [
        pytest.param(lambda: service.pay("north", service.Order(id=7, total=Decimal(21))), id="field of a model"),
        pytest.param(lambda: service.with_argument("dataclass", service.Parcel(MOMENT.date(), (2, 4))), id="dataclass"),
        pytest.param(lambda: service.with_argument("ObjectId in _id", {"_id": ObjectId()}), id="ObjectId in _id"),
        pytest.param(lambda: service.with_argument("microseconds", MOMENT.replace(microsecond=123_457)), id="microseconds"),
        pytest.param(lambda: service.on_message(confluent_message(1, b"pen")), id="message"),
    ],
)
def test_different_work_under_a_stored_key_is_refused(call):
    with pytest.raises(KeyReusedError):
        call()
    assert service.executions == []


def test_the_next_message_runs_once(database):
    assert service.on_message(confluent_message(100)) == service.on_message(confluent_message(100))
    assert database.effects.count_documents({}) == 1
