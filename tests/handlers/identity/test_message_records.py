"""A message has the same record, byte for byte, whichever library or release has read it."""

import hashlib
from dataclasses import dataclass
from decimal import Decimal

import aiokafka
import bson
import confluent_kafka
import pytest
from bson import Binary, CodecOptions, Int64, ObjectId
from bson.raw_bson import RawBSONDocument
from faststream.message import StreamMessage

from tests.support.driving import done

TIME = 1_700_000_000_000
VARYING_FIELDS = ("attempt", "created", "expires")


@dataclass
class Payment:
    cents: int
    currency: str = "EUR"


# Key, value and headers.
CONTENTS = [
    (None, b"{}", []),
    (b"", b"", []),
    (b"k", None, [("traceparent", b"00-1"), ("empty", None), ("empty", b"")]),
    ("k", "text \N{EURO SIGN}", [("a", "text")]),
    (7, 2**31, []),
    (True, 2**63, []),
    (Int64(1), b"x", []),
    (b"k", 2.0, []),
    (2.0, b"x", []),
    (b"k", 2.5, []),
    (b"k", Binary(b"x", 128), []),
    (b"k", Decimal("1.50"), []),
    (b"k", {"b": 1.0, "a": [1], "_id": ObjectId("0" * 24)}, []),
    (b"k", Payment(5), []),
    (b"k", "\ud800", []),
    (b"k", object(), []),
    (b"k", b"x", [("a", 1.0)]),
    (b"k", b"x", [("a", {"z": 1, "y": 2})]),
    (b"k", b"x", [{"z": "1", "y": "2"}]),
]
# Of the records that release 0.5 stores for them.
FROZEN = {
    "batch": "481e4a5e1792c5e81fe5fcb8e9661a60189fd18ca623dfbe2fd8dbe11f1f84ae",
    "single": "be38e46599e54eb8e5b9bb25dd9eed30dce4615c5735ff7582a07f507a4b1080",
}


def of_confluent_kafka(offset, key, value, headers):
    message = confluent_kafka.Message("orders", 3, offset, timestamp=(1, TIME))
    message.set_key(key)
    message.set_value(value)
    message.set_headers(list(headers) or None)
    return message


class Subclass(confluent_kafka.Message):
    def value(self):
        return super().value()[0]


def of_subclass(offset, key, value, headers):
    message = Subclass("orders", 3, offset, timestamp=(1, TIME))
    message.set_key(key)
    message.set_value([value])
    message.set_headers(list(headers))
    return message


def of_aiokafka(offset, key, value, headers):
    return aiokafka.ConsumerRecord(
        "orders", 3, offset, TIME, 0, key, value, None, 0, 0, (*headers,)
    )


def of_kafka_python(offset, key, value, headers):
    from kafka.consumer.fetcher import ConsumerRecord  # noqa: PLC0415 - its import warns

    fields = dict.fromkeys(ConsumerRecord._fields) | {"topic": "orders", "partition": 3}
    record = ConsumerRecord(**fields)
    return record._replace(offset=offset, timestamp=TIME, key=key, value=value, headers=[*headers])


def of_faststream(*content):
    return StreamMessage(of_aiokafka(*content), b"")


LIBRARIES = [of_confluent_kafka, of_subclass, of_aiokafka, of_kafka_python, of_faststream]


def digest_of_records(service):
    """Hash the records' fields in their stored order and types."""
    digest = hashlib.sha256()
    records = service.plain_db.get_collection("saferetry_records", CodecOptions(RawBSONDocument))
    for record in records.find().sort("_id.key"):
        fields = {name: None if name in VARYING_FIELDS else record[name] for name in record}
        fields["_id"] = {**record["_id"], "app": None}
        digest.update(bson.encode(fields))
    return digest.hexdigest()


@pytest.mark.filterwarnings(r"ignore:\w+_text is deprecated")  # in kafka-python
@pytest.mark.parametrize("form", FROZEN)
@pytest.mark.parametrize("message_of", LIBRARIES)
async def test_records_are_those_of_release_0_5(service, message_of, form):
    @service.once(None, name="write")
    async def write(received):
        await done(service.db.c.insert_one({}))

    messages = [message_of(offset, *content) for offset, content in enumerate(CONTENTS)]
    for received in [messages] if form == "batch" else messages:
        await done(write(received))

    assert service.plain_db.saferetry_records.count_documents({}) == len(CONTENTS)
    assert digest_of_records(service) == FROZEN[form]
