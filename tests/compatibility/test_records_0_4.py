"""Work that 0.4 finished is skipped, however its messages are batched now."""

import datetime as dt
from decimal import Decimal

import pytest
from bson import ObjectId

from saferetry import AsyncMongoClient, MongoClient
from saferetry.errors import KeyReusedError
from tests.compatibility import handlers_0_3
from tests.compatibility import handlers_0_4 as service
from tests.compatibility.handlers_0_2 import MOMENT, aiokafka_message, confluent_message
from tests.compatibility.handlers_0_3 import PARCEL, Order, describe
from tests.compatibility.harness.release import restore_0_4

RESULTS = dict(restore_0_4.load()["results"])


@pytest.fixture(scope="module")
def database(mongod, admin):
    with restore_0_4.restored(admin) as database, MongoClient(mongod.uri) as client:
        service.connect(client)
        yield database


@pytest.fixture(autouse=True)
def no_executions_yet(database):
    service.executions.clear()
    service.received.clear()


@pytest.mark.parametrize("name", sorted(RESULTS.keys() - {"async"} | service.CALLS.keys()))
def test_a_finished_call_is_skipped_and_returns_the_same_value_and_type(name):
    assert describe(service.CALLS[name]()) == RESULTS[name]
    assert service.executions == []


async def test_finished_async_calls_are_skipped(mongod):
    async with AsyncMongoClient(mongod.uri) as client:
        service.connect_async(client)
        assert describe(await service.async_calls()) == RESULTS["async"]
    assert service.executions == []


@pytest.mark.parametrize(
    "call",
    [
        pytest.param(lambda: service.on_batch(service.polled(2, 3, 4)), id="cut differently"),
        pytest.param(lambda: service.on_batch([aiokafka_message(1)]), id="another library"),
        pytest.param(lambda: service.on_batch(confluent_message(2)), id="single message"),
        pytest.param(lambda: service.on_batch_with_attempt(service.polled(1, 2), 2), id="argument that is not compared"),
        pytest.param(lambda: service.on_second_parameter(message=aiokafka_message(1), tenant="north"), id="by keyword"),
        pytest.param(lambda: service.by_business_key(confluent_message(2)), id="business key"),
        pytest.param(lambda: service.with_argument("invoice", service.Invoice(Decimal("20.5"))), id="Decimal in a dataclass"),
        pytest.param(lambda: handlers_0_3.pay("north", Order(id=7, total=Decimal(20), note="")), id="default in a model"),
        pytest.param(lambda: handlers_0_3.with_argument("ObjectId in _id", {}), id="no _id"),
        pytest.param(lambda: handlers_0_3.with_argument("microseconds", MOMENT.astimezone(dt.UTC)), id="time zone"),
    ],
)
def test_an_equivalent_call_is_skipped(call):
    call()
    assert service.executions == []


@pytest.mark.parametrize(
    "call",
    [
        pytest.param(lambda: service.on_batch([confluent_message(1), confluent_message(2, b"pen")]), id="message of a batch"),
        pytest.param(lambda: service.on_batch(confluent_message(2, b"pen")), id="single message"),
        pytest.param(lambda: service.on_batch_for_tenant("south", service.polled(1, 2), PARCEL), id="argument beside a batch"),
        pytest.param(lambda: service.on_second_parameter("south", confluent_message(1)), id="argument beside a message"),
        pytest.param(lambda: service.by_business_key(confluent_message(1, b"pen")), id="business key"),
        pytest.param(lambda: service.with_argument("invoice", service.Invoice(Decimal(21))), id="dataclass"),
        pytest.param(lambda: service.with_changed_argument({"number": 7, "status": "refunded"}), id="dict"),
        pytest.param(lambda: handlers_0_3.with_argument("ObjectId in _id", {"_id": ObjectId()}), id="ObjectId in _id"),
        pytest.param(lambda: handlers_0_3.with_argument("microseconds", MOMENT.replace(microsecond=123_457)), id="microseconds"),
    ],
)
def test_different_work_under_a_stored_key_is_refused(call):
    with pytest.raises(KeyReusedError):
        call()
    assert service.executions == []


@pytest.mark.parametrize(
    "call",
    [
        pytest.param(lambda: service.on_batch(service.polled(2, 100, 101)), id="list"),
        pytest.param(lambda: service.on_wrapped_batch(service.wrapped(2, 100, 101)), id="FastStream"),
        pytest.param(lambda: service.on_batch_for_tenant("north", service.polled(2, 100, 101), PARCEL), id="further arguments"),
    ],
)
def test_only_the_new_messages_of_a_batch_run_and_only_once(call):
    call()
    call()
    assert service.received == [100, 101]
