"""Two publishers written for 0.7. Each one's relay crashes just after it has noted in its lease what it is about to do."""

import os
import threading
from types import SimpleNamespace

import pymongo
from pymongo.monitoring import CommandListener

from saferetry import App, MongoClient
from tests.compatibility.consumer_0_2 import run_until
from tests.compatibility.handlers_0_2 import DATABASE

# By the field of the lease's batch that the relay leaves. Each app's topic has the app's name.
APPS = {"given_up": App("letters", database=DATABASE), "releasing": App("postcards", database=DATABASE)}


class CrashAfter(CommandListener):
    """Ends the process when a command has changed the lease so that it matches a filter."""

    def __init__(self, uri):
        self.filter = None
        self.database = pymongo.MongoClient(uri)[DATABASE]
        self._ending = threading.Lock()

    def started(self, event):
        pass

    def failed(self, event):
        pass

    def succeeded(self, event):
        if self.filter and self.database.saferetry_relay.find_one(self.filter):
            with self._ending:
                print("null", flush=True)  # the caller expects JSON
                os._exit(0)


def publish_and_crash(field, uri, kafka):
    """Let the relay hold "a" and "b", and crash when it is about to send "c"."""
    app, crash = APPS[field], CrashAfter(uri)
    app.client = MongoClient(uri, event_listeners=[crash])

    @app.once(key="values")
    def publish(values):
        for value in values:
            app.publish(app.name, value, key="customer-7")

    def publish_behind_held_messages():
        if crash.database.saferetry_outbox.count_documents({"app": app.name, "held": {"$exists": True}}) == 2:
            crash.filter = {"_id": app.name, "$or": [{"batch.ids": {"$size": 1}}, {"batch.later_ids": {"$size": 1}}]}
            publish("c")

    publish("ab")
    run_until(app, SimpleNamespace(address=kafka), publish_behind_held_messages)


def take_over_and_crash(field, uri, kafka):
    """Succeed the crashed relay, and crash as soon as the lease has the field."""
    app, crash = APPS[field], CrashAfter(uri)
    crash.filter = {"_id": app.name, f"batch.{field}": {"$exists": True}}
    app.client = MongoClient(uri, event_listeners=[crash])
    run_until(app, SimpleNamespace(address=kafka), lambda: False)
