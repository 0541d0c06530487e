"""The commands of a batch on plain PyMongo, which are the floor for a Python client.

A batch takes three commands, or five with keys. The records have the same size as saferetry's, but
the loop does the least that could fill them: one hash for each message, no copies for a replay, no
checks, and no handling of any error.

The user's work is that of the handler beside it. Without keys, that handler calls `json.loads`
itself. With keys it declares `list[dict]`, which Pydantic decodes, and much faster.
"""

import datetime as dt
import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing.synchronize import Event

import pymongo
from confluent_kafka import Message
from pydantic import TypeAdapter
from pymongo.database import Database
from pymongo.read_concern import ReadConcern
from pymongo.write_concern import WriteConcern

from benchmarks.consumers import Job, poll_in_threads
from benchmarks.workloads import UPSERT, Document, upsert_decoded

_KEEP = dt.timedelta(days=14)
_read_order = TypeAdapter(dict).validate_json


def consume_by_hand(job: Job, stop: Event, *, has_keys: bool) -> None:
    """Upsert each poll in a transaction, together with its offset and any records of keys."""
    with pymongo.MongoClient(job.uri) as client:  # transactions that create these would conflict
        database = client[job.name]
        database.create_collection("orders")
        database.create_collection("offsets")
        if has_keys:
            database.records.create_index("expires", expireAfterSeconds=0)
    poll_in_threads(job, stop, store_with_keys if has_keys else store_without_keys)


def store_without_keys(database: Database, messages: list[Message]) -> None:
    """Send the three commands of a batch."""
    with _transaction(database) as inside:
        UPSERT.store_many(inside, messages)
        _store_offset(inside, messages[-1])


def store_with_keys(database: Database, messages: list[Message]) -> None:
    """Send the five commands of a keyed batch."""
    orders = decode(messages)
    records = new_records(messages, orders)
    durable = database.records.with_options(read_concern=ReadConcern("majority"))
    if durable.find({"_id": {"$in": [record["_id"] for record in records]}}).to_list():
        raise RuntimeError("the backlog should have no duplicates")
    with _transaction(database) as inside:
        upsert_decoded(inside, orders)
        _store_offset(inside, messages[-1])
        inside.records.insert_many(records, ordered=False)


def decode(messages: list[Message]) -> list[Document]:
    """Return the orders of a poll."""
    return [_read_order(message.value()) for message in messages]


def new_records(messages: list[Message], orders: list[Document]) -> list[Document]:
    """Return the records of a poll."""
    now = dt.datetime.now(dt.UTC).replace(tzinfo=None)
    return [_record(*each, now) for each in zip(messages, orders, strict=True)]


@contextmanager
def _transaction(database: Database) -> Iterator[Database]:
    with database.client.start_session() as session, session.bind(), session.start_transaction():
        yield database.with_options(write_concern=WriteConcern())  # only the commit may have one


def _store_offset(database: Database, last: Message) -> None:
    offset = {"$set": {"next": last.offset() + 1}}
    database.offsets.update_one({"_id": last.partition()}, offset, upsert=True)


def _record(message: Message, order: Document, now: dt.datetime) -> Document:
    topic = message.topic()
    digest = hashlib.sha256(message.value()).digest()[:16]
    return {
        "_id": {"app": topic, "handler": topic, "key": str(order["_id"])},
        "origin": f"{topic}/{message.partition()}/{message.offset()}",
        "function": f"topic {topic}",
        "payload": digest,
        "same": {"/item": digest, "/text": digest},
        "created": now,
        "expires": now + _KEEP,
    }
