"""Loads what a release stored into a test's servers."""

import datetime as dt
from contextlib import closing, contextmanager

from confluent_kafka import Consumer, TopicCollection, TopicPartition
from pymongo import WriteConcern

from tests.compatibility.handlers_0_2 import DATABASE

_TIMEOUT = 60  # seconds


@contextmanager
def restored(stored, admin, broker=None):
    """Provide the database, with offsets only if there is a broker that has their topics."""
    if broker is None:
        del stored["saferetry_progress"]
    else:
        # The offsets of `feed` belong to no broker.
        stored["saferetry_progress"] = [each for each in stored["saferetry_progress"] if each.get("cluster") != "saferetry.testing"]
        _adopt_cluster(stored, broker)
        _adopt_topics(stored["saferetry_progress"], broker)
        _adopt_messages(stored["saferetry_progress"], broker)
    _make_due(stored["saferetry_outbox"] + stored["saferetry_relay"])
    database = admin.get_database(DATABASE, write_concern=WriteConcern("majority"))
    try:
        for name in stored:
            if name.startswith("saferetry_"):
                database.command("createIndexes", name, indexes=stored[f"indexes of {name}"])
                database[name].insert_many(stored[name])
        yield database
    finally:
        admin.drop_database(database)


def _adopt_cluster(stored, broker):
    """Replace the cluster's ID in the offsets and the relays' leases."""
    cluster_id = broker.admin.list_topics(timeout=_TIMEOUT).cluster_id
    for document in stored["saferetry_progress"]:
        if "partition" in document["_id"]:
            document["cluster"] = cluster_id
    for lease in stored["saferetry_relay"]:
        if "cluster" in lease.get("batch", {}):
            lease["batch"]["cluster"] = cluster_id


def _adopt_topics(documents, broker):
    """Replace the IDs that a broker assigns to topics."""
    for document in documents:
        topic = document["_id"]["topic"]
        if "partition" in document["_id"]:
            document["_id"]["id"] = _id_of(topic, broker)
        for note in document.get("in_flight", {}).values():
            note["at"][0] = _id_of(topic, broker)


def _id_of(topic, broker):
    return str(broker.admin.describe_topics(TopicCollection([topic]))[topic].result().topic_id)


def _adopt_messages(documents, broker):
    """Replace the timestamps by which the documents recognize a message."""
    for document in documents:
        if last := document.get("last"):
            place = document["_id"]
            position = TopicPartition(place["topic"], place["partition"], last["offset"])
            last["timestamp"] = _timestamp_at(position, broker)


def _timestamp_at(position, broker):
    settings = {"group.id": "reader", "fetch.wait.max.ms": 10, "log_level": 0}
    with closing(Consumer({"bootstrap.servers": broker.address, **settings})) as reader:
        reader.assign([position])
        return reader.poll(_TIMEOUT).timestamp()[1]


def _make_due(documents):
    """Keep a test from waiting if this machine's clock is behind that of the recording."""
    now = dt.datetime.now(dt.UTC).replace(tzinfo=None)
    for document in documents:
        if document.get("delay"):
            continue  # a timer that is meant to be scheduled, for years after the recording
        for field in document.keys() & {"due", "until"}:
            document[field] = min(document[field], now)
