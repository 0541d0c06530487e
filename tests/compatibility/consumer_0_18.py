"""A Kafka consumer written for 0.18, whose operator's `seek --forget-keys` has crashed before it forgot a key."""

import json
import math
import os

import pymongo
from pydantic import BaseModel
from pymongo.monitoring import CommandListener

from saferetry import App, MongoClient
from tests.compatibility import command_line
from tests.compatibility.handlers_0_2 import DATABASE

REFERENCE = f"{__name__}:app"
TOPIC = "movements"
EVENTS = ["a", "b", "c", "a"]  # the repair begins at "b", so the last one remains a duplicate

app = App("stockroom", database=DATABASE)


class Movement(BaseModel):
    id: str


@app.topic(TOPIC, key="movement.id", same=(), keep_days=math.inf)
def on_movement(movement: Movement):
    app.client[DATABASE].movements.insert_one({"id": movement.id})


def create_topics(broker):
    broker.create_topic(TOPIC)
    for event in EVENTS:
        broker.produce(TOPIC, json.dumps({"id": event}).encode(), partition=0)


def repair(kafka):
    command_line.run("seek", REFERENCE, TOPIC, "--from", "1", "--forget-keys", "--kafka", kafka, "--yes")


class CrashBehindFence(CommandListener):
    """Ends the process as soon as the fence is committed."""

    def __init__(self, uri):
        self._offsets = pymongo.MongoClient(uri)[DATABASE].saferetry_progress

    def started(self, event):
        pass

    def failed(self, event):
        pass

    def succeeded(self, event):
        if self._offsets.find_one({"_id.topic": TOPIC, "refused.fence": {"$exists": True}}):
            os.write(1, b"null")  # the caller expects JSON, and the command has replaced `sys.stdout`
            os._exit(0)


def repair_and_crash(uri, kafka):
    app.client = MongoClient(uri, event_listeners=[CrashBehindFence(uri)])
    repair(kafka)
