"""Loads what 0.5 stored into a test's servers."""

from contextlib import closing, contextmanager

from confluent_kafka import Consumer, TopicPartition
from pymongo import WriteConcern

from tests.compatibility import fixtures, restore_0_3
from tests.compatibility.handlers_0_2 import DATABASE


def load():
    return fixtures.load("stored_0_5")


@contextmanager
def restored(admin, broker=None):
    """Provide the database, with offsets only if there is a broker that has their topics."""
    stored = load()
    if broker is None:
        del stored["saferetry_progress"]
    else:
        restore_0_3._adopt_ids(stored["saferetry_progress"], broker)
        _adopt_messages(stored["saferetry_progress"], broker)
    restore_0_3._make_due(stored["saferetry_outbox"] + stored["saferetry_relay"])
    database = admin.get_database(DATABASE, write_concern=WriteConcern("majority"))
    try:
        for name in stored:
            if name.startswith("saferetry_"):
                database.command("createIndexes", name, indexes=stored[f"indexes of {name}"])
                database[name].insert_many(stored[name])
        yield database
    finally:
        admin.drop_database(database)


def _adopt_messages(documents, broker):
    """Replace the timestamps and topic IDs by which the documents recognize a message."""
    topic_ids = {each["_id"]["topic"]: each["_id"]["id"] for each in documents if "id" in each["_id"]}
    for document in documents:
        topic = document["_id"]["topic"]
        if last := document.get("last"):
            last["timestamp"] = _timestamp_at(broker, TopicPartition(topic, 0, last["offset"]))
        for note in document.get("in_flight", {}).values():
            note["at"][0] = topic_ids[topic]


def _timestamp_at(broker, position):
    with closing(Consumer({"bootstrap.servers": broker.address, "group.id": "reader", "fetch.wait.max.ms": 10, "log_level": 0})) as reader:
        reader.assign([position])
        return reader.poll(60).timestamp()[1]
