"""A Kafka consumer written for 0.6 that publishes. Its worker crashes while its messages wait for another producer."""

import os
from types import SimpleNamespace

from saferetry import App, MongoClient
from tests.compatibility import outbox_0_3
from tests.compatibility.consumer_0_2 import run_until
from tests.compatibility.handlers_0_2 import DATABASE

REFERENCE = f"{__name__}:app"
ORDERED, SHIPPED, DEAD_LETTERS = "parcels.ordered", "parcels.shipped", "parcels.dead"

app = App("courier", database=DATABASE)
neighbour = App("neighbour", database=DATABASE)


@app.after_commit(retry_for=0.001)
def insure(*, idempotency_key=""):
    """Is parked, so that the verdict of `doctor` on this outbox does not depend on its age."""
    outbox_0_3.call_provider("insure", idempotency_key)


@app.topic(ORDERED, dead_letters=DEAD_LETTERS)
def on_order(message):
    if message.value() == b"malformed":
        raise ValueError("no address")
    app.publish(SHIPPED, message.value(), key="customer-7")
    if message.value() == b"a":
        insure()


@app.once(key="parcel")
def ship(parcel):
    app.publish(SHIPPED, parcel, key="customer-7")


@neighbour.topic(ORDERED)
def watch(message):
    """Makes the courier's dead letters look like those of this app under a former name."""


def create_topics(broker):
    for topic in (ORDERED, SHIPPED, DEAD_LETTERS):
        broker.create_topic(topic)
    broker.produce_many(ORDERED, [b"malformed", b"a", b"b"], partition=0)


def work_and_crash(uri, kafka):
    """End the process once the worker has noted its presence and parked the call, and the relay holds both messages."""
    outbox_0_3.outages.add("insure")
    app.client = MongoClient(uri)
    database = app.client[DATABASE]

    def crash_when_ready():
        is_present = database.saferetry_progress.find_one({"_id.app": app.name, "running.0": {"$exists": True}})
        has_consumed = database.saferetry_progress.find_one({"_id.app": app.name, "next": 3, "dead": {"$exists": False}})
        held = database.saferetry_outbox.count_documents({"app": app.name, "held": {"$exists": True}})
        if is_present and has_consumed and held == 2 and app.backlog()["parked"]:
            print("null", flush=True)  # the caller expects JSON
            os._exit(0)

    run_until(app, SimpleNamespace(address=kafka), crash_when_ready)
