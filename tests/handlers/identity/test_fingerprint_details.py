"""Differences between arguments that only version 2 of the fingerprint detects."""

import datetime as dt
import enum
from decimal import Decimal

import pytest
from aiokafka import ConsumerRecord
from bson import ObjectId
from confluent_kafka import TIMESTAMP_CREATE_TIME, Message
from werkzeug.datastructures import MultiDict

from saferetry.errors import KeyReusedError
from tests.support.driving import done

ANN = ObjectId()
BOB = ObjectId()
NOON = dt.datetime(2026, 3, 1, 12, 0, 0, 123456, tzinfo=dt.UTC)
Credit = enum.Enum("Credit", "CARD")
Debit = enum.Enum("Debit", "CARD")
Priority = enum.IntEnum("Priority", "LOW")


def message(topic="orders", offset=0, value=b"book", headers=(), timestamp=1):
    return ConsumerRecord(topic, 0, offset, timestamp, 0, b"7", value, None, 1, 4, headers)


def confluent_message(headers):
    timestamp = (TIMESTAMP_CREATE_TIME, 1)
    return Message(
        topic="orders",
        partition=0,
        offset=0,
        key=b"7",
        value=b"book",
        headers=headers,
        timestamp=timestamp,
    )


DIFFERENT = {
    "_id": ({"_id": ANN}, {"_id": BOB}),
    "nested _id": ({"to": [{}, {"_id": ANN}]}, {"to": [{}, {"_id": BOB}]}),
    "swapped _id": ([{"_id": ANN}, {"_id": BOB}], [{"_id": BOB}, {"_id": ANN}]),
    "moved _id": ([{"_id": ANN}, {}], [{}, {"_id": ANN}]),
    "one _id dropped, one changed": ([{"_id": ANN}, {"_id": ANN}], [{}, {"_id": BOB}]),
    "last of many _ids": ([{"_id": ANN}] * 2001, [{"_id": ANN}] * 2000 + [{"_id": BOB}]),
    "_id in a message": (message(value={"_id": ANN}), message(value={"_id": BOB})),
    "headers": (message(headers=[("op", b"add")]), message(headers=[("op", b"remove")])),
    "headers in a list": ([confluent_message(None)], [confluent_message([("op", None)])]),
    "topic": (message("credits"), message("debits")),
    "enum": (Credit.CARD, Debit.CARD),
    "text": (Decimal(5), "Decimal 5"),
    "type of a key": ({1: "a"}, {"1": "a"}),
    "colliding keys": ({1: "a", "1": "c"}, {1: "b", "1": "c"}),
    "microseconds": (NOON, NOON.replace(microsecond=123457)),
    "form": (MultiDict({"sku": [1, 2]}), MultiDict({"sku": [1, 3]})),
}
NOT_RESENT = {
    "resent with another value": (message(), message(offset=1, value=b"pen", timestamp=2)),
    "resent with another _id": (
        message(value={"_id": ANN}),
        message(offset=1, value={"_id": BOB}, timestamp=2),
    ),
    "resent with another header": (message(), message(offset=1, headers=[("op", b"remove")])),
    "recreated topic": (message(), message(timestamp=2)),
}
EQUIVALENT = {
    "order": ({"a": {"_id": ANN}, "b": {}}, {"b": {}, "a": {"_id": ANN}}),
    "added _id": ([{}, {"_id": ANN}, {}], ({"_id": BOB}, {"_id": ANN}, {"_id": BOB})),
    "dropped _id": ({"_id": ANN}, {}),
    "numbers": ([Priority.LOW, 2.0], [1, 2]),
    "stored datetime": (NOON, NOON.replace(microsecond=123000, tzinfo=None)),
    "time zone": (NOON, NOON.astimezone(dt.timezone(dt.timedelta(hours=2)))),
    "no headers": (message(), confluent_message(None)),
    "library": (message(headers=(("a", b"1"),)), confluent_message([("a", b"1")])),
    "producer's duplicate": (message(offset=1), message(offset=2)),
    "resent later": (message(offset=1), message(offset=2, timestamp=2)),
    "resent in a list": ([message(offset=1)], [message(offset=2, timestamp=2)]),
    "resent in another trace": (
        message(offset=1, headers=[("op", b"add"), ("traceparent", b"1")]),
        message(offset=2, headers=[("op", b"add"), ("traceparent", b"2")], timestamp=2),
    ),
    "form": (MultiDict({"sku": [1]}), {"sku": 1}),
}


@pytest.fixture
def handle(service):
    @service.once()
    async def handle(key, value=None):
        return service.runs

    return handle


async def test_different_arguments_are_refused(handle):
    skipped = []
    for key, (first, second) in (DIFFERENT | NOT_RESENT).items():
        assert await done(handle(key, first)) == await done(handle(key, first))
        try:
            await done(handle(key, second))
        except KeyReusedError:
            continue
        skipped.append(key)
    assert skipped == []


async def test_equivalent_arguments_get_the_stored_result(handle):
    for key, (first, second) in EQUIVALENT.items():
        assert await done(handle(key, first)) == await done(handle(key, second))


async def test_record_without_version_2_is_compared_as_by_0_2(service, handle):
    results = [await done(handle(key, first)) for key, (first, _) in DIFFERENT.items()]
    service.records.update_many({}, {"$unset": {"arguments_v2": 1}})
    assert [await done(handle(key, second)) for key, (_, second) in DIFFERENT.items()] == results


async def test_document_can_be_passed_again_after_its_insert(service):
    @service.once()
    async def store(key, order):
        await done(service.db.c.insert_one(order))

    order = {"customer": {"_id": ANN}}
    for _ in range(2):
        await done(store("k", order))
    assert service.stored() == [order["_id"]]


async def test_message_that_is_named_as_the_key_is_compared(handle):
    assert await done(handle(message())) == await done(handle(message()))
    with pytest.raises(KeyReusedError):
        await done(handle(message(value=b"pen")))
    assert await done(handle(message(offset=1, value=object()))) == 2


async def test_batches_with_the_same_start_and_length_are_told_apart(service):
    @service.app.topic("orders", batch=True)
    @service.api.function
    async def count(messages):
        return len(messages)

    await done(count([message(), message(offset=1)]))
    with pytest.raises(KeyReusedError):
        await done(count([message(), message(offset=2)]))


async def test_record_with_another_number_of_ids_is_of_different_work(service, handle):
    await done(handle("k", [{"_id": ANN}, {"_id": BOB}]))
    service.records.update_one({}, {"$set": {"arguments_v2.id_mask": "2"}})
    with pytest.raises(KeyReusedError):
        await done(handle("k", [{"_id": ANN}, {"_id": BOB}]))


@pytest.mark.parametrize(
    "error", [UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid"), SystemError()], ids=repr
)
async def test_message_with_unreadable_headers_is_handled_once(handle, error):
    class Unreadable(Message):
        def headers(self):
            raise error  # as confluent-kafka does if a name is not UTF-8

    for _ in range(2):
        assert await done(handle("k", Unreadable(topic="orders", partition=0, offset=0))) == 1
