"""What later stages have kept from those of 0.3: the description of the API, the topics and the outbox.

A stage runs in a process of its own, so this module must not import `tests.support`.
"""

import dataclasses
import importlib.metadata
import json
import sys
from importlib import import_module
from typing import get_args

import pymongo

import saferetry
from tests.compatibility import consumer_0_2, consumer_0_3, outbox_0_3, public_api
from tests.compatibility.consumer_0_2 import run_until

DEAD_LETTERS = consumer_0_3.DEAD_LETTERS
TOPICS_OF_0_2 = ("handled", "owed")  # their offsets have a count of failures and an unsent dead letter
_MODULES = ("", ".errors", ".events", ".kafka", ".testing", ".pytest_plugin", ".integrations.django", ".integrations.flask")
_CLASSES = ("saferetry:App", "saferetry:Message", "saferetry.kafka:Budget", "saferetry.kafka:PollBudget")
_FURTHER_NAMES = (
    "saferetry:Status.__bool__",
    "saferetry.integrations.django.base:DatabaseWrapper",
    "saferetry.integrations.flask:PyMongo.init_app",
    "saferetry.kafka:Budget.__enter__",
    "saferetry.kafka:PollBudget.__call__",
    "saferetry.kafka:PollBudget.from_config.__func__",  # a class method has its parameters here
    "saferetry.metrics:to_opentelemetry",
    "saferetry.metrics:to_prometheus",
    "saferetry.metrics:trace_messages",
)


def describe_api():
    names, aliases = [], []
    for suffix in _MODULES:
        module = import_module(f"saferetry{suffix}")
        original = {"": pymongo, ".errors": pymongo.errors}.get(suffix)
        for name in module.__all__:
            is_alias = getattr(module, name) is getattr(original, name, None)
            (aliases if is_alias else names).append(f"{module.__name__}:{name}")
    for owner in _CLASSES:
        module, name = owner.split(":")
        names += [f"{owner}.{member}" for member in vars(getattr(sys.modules[module], name)) if not member.startswith("_")]
    submodules = [name for name, module in sys.modules.items() if name.startswith("saferetry.") and module.__name__.startswith("pymongo.")]
    api = {
        "names": [public_api.describe(name) for name in (*names, *_FURTHER_NAMES)],
        "pymongo_names": aliases,
        "pymongo_modules": sorted(submodules),
        "settings": list(dataclasses.asdict(saferetry.Settings()).items()),
        "event_kinds": get_args(saferetry.events.Kind),
        "commands": public_api.commands(),
        "extras": importlib.metadata.metadata("saferetry").get_all("Provides-Extra"),
    }
    print(json.dumps(api))


def create_topics(broker):
    """Create the topics, with the messages that the recorded consumers have processed."""
    consumer_0_3.create_topics(broker)
    broker.create_topic(outbox_0_3.TOPIC)
    broker.create_topic(consumer_0_2.DEAD_LETTERS)
    for topic in TOPICS_OF_0_2:
        consumer_0_2.create_topic(broker, topic)


def _fill_outbox(database, broker):
    app = outbox_0_3.app
    app.client = database.client

    def has_settled():
        backlog = app.backlog()
        has_failed = database.saferetry_outbox.find_one({"call": "notify", "error": {"$exists": True}})
        return has_failed and (backlog["messages"], backlog["parked"]) == (0, 1)

    outbox_0_3.outages.update(("notify", "charge"))
    outbox_0_3.open_order("order-6")
    run_until(app, broker, has_settled)
    outbox_0_3.place("order-7")
    outbox_0_3.close_day("2026-03-01")
