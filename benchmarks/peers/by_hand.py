"""The commands of a batch on plain PyMongo, which are the floor for a Python client.

A batch takes three commands, or five with keys. The records have the same size as saferetry's, but
the loop does the least that could fill them: one hash for each message, no copies for a replay, no
checks, and no handling of any error.
"""

import datetime as dt
import hashlib
import json
from functools import partial
from multiprocessing.synchronize import Event

import pymongo
from confluent_kafka import Message
from pymongo.database import Database
from pymongo.read_concern import ReadConcern
from pymongo.write_concern import WriteConcern

from benchmarks.consumers import Job, poll_in_threads
from benchmarks.workloads import Document, upsert_decoded

_KEEP = dt.timedelta(days=14)


def consume_by_hand(job: Job, stop: Event, *, has_keys: bool) -> None:
    """Upsert each poll in a transaction, together with its offset and any records of keys."""
    with pymongo.MongoClient(job.uri) as client:  # transactions that create these would conflict
        database = client[job.name]
        database.create_collection("orders")
        database.create_collection("offsets")
        if has_keys:
            database.records.create_index("expires", expireAfterSeconds=0)
    poll_in_threads(job, stop, partial(_store, has_keys=has_keys))


def _store(database: Database, messages: list[Message], *, has_keys: bool) -> None:
    orders = [json.loads(message.value()) for message in messages]
    records = _new_records(database, messages, orders) if has_keys else []
    last = messages[-1]
    database = database.with_options(write_concern=WriteConcern())  # only the commit may have one
    with database.client.start_session() as session, session.bind(), session.start_transaction():
        upsert_decoded(database, orders)
        offset = {"$set": {"next": last.offset() + 1}}
        database.offsets.update_one({"_id": last.partition()}, offset, upsert=True)
        if records:
            database.records.insert_many(records, ordered=False)


def _new_records(
    database: Database, messages: list[Message], orders: list[Document]
) -> list[Document]:
    """Return the records of a poll, after the lookup that shows that none of them is stored."""
    now = dt.datetime.now(dt.UTC).replace(tzinfo=None)
    records = [_record(*each, now) for each in zip(messages, orders, strict=True)]
    durable = database.records.with_options(read_concern=ReadConcern("majority"))
    if durable.find({"_id": {"$in": [record["_id"] for record in records]}}).to_list():
        raise RuntimeError("the backlog should have no duplicates")
    return records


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
