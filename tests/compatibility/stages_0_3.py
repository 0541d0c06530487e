"""What the services of 0.3 do before and after a change of release. Each stage prints its findings as JSON.

A stage runs in a process of its own, on 0.3 or on this release, so this module must not import `tests.support`.
"""

import asyncio
import dataclasses
import importlib.metadata
import json
import sys
from importlib import import_module
from types import SimpleNamespace
from typing import get_args

import pymongo
import pytest

import saferetry
from tests.compatibility import command_line, consumer_0_2, consumer_0_3, handlers_0_3, outbox_0_3, public_api
from tests.compatibility.consumer_0_2 import run_until
from tests.compatibility.handlers_0_2 import DATABASE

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
        "commands": [command for command in public_api.commands() if command["name"] != "lab"],  # of 0.1, and hidden
        "dead_letter_commands": command_line.subcommands("dead-letters"),
        "extras": importlib.metadata.metadata("saferetry").get_all("Provides-Extra"),
    }
    print(json.dumps(api))


def create_topics(broker):
    """Create the topics, with the messages that `begin` consumes."""
    consumer_0_3.create_topics(broker)
    broker.create_topic(outbox_0_3.TOPIC)
    broker.create_topic(consumer_0_2.DEAD_LETTERS)
    for topic in TOPICS_OF_0_2:
        consumer_0_2.create_topic(broker, topic)


def begin(uri, kafka):
    """Complete every call, and leave dead letters and a backlog in the outbox."""
    broker = SimpleNamespace(address=kafka)
    with saferetry.MongoClient(uri) as client:
        results = _make_calls(client, uri)
        _consume(client[DATABASE], broker, uri)
        _fill_outbox(client[DATABASE], broker)
        listed = command_line.dead_letters(consumer_0_3.REFERENCE, kafka)
    print(json.dumps({"results": results, "listed": listed}))


def finish(uri, kafka):
    """Repeat every call, redrive the dead letters and empty the outbox."""
    app = outbox_0_3.app
    with saferetry.MongoClient(uri) as client:
        app.client = consumer_0_3.app.client = client
        results = _make_calls(client, uri)
        listed = command_line.dead_letters(consumer_0_3.REFERENCE, kafka)
        consumer_0_3.fixes.add("refunds")
        command_line.run("dead-letters", "redrive", consumer_0_3.REFERENCE, "--kafka", kafka, "--yes")
        app.retry_parked()
        run_until(app, SimpleNamespace(address=kafka), lambda: not client[DATABASE].saferetry_outbox.find_one())
    print(json.dumps({"results": results, "executions": handlers_0_3.executions, "listed": listed, "calls": outbox_0_3.calls}))


def _make_calls(client, uri):
    handlers_0_3.connect(client)
    results = {name: handlers_0_3.describe(call()) for name, call in handlers_0_3.CALLS.items()}
    return [*results.items(), ("async", asyncio.run(_make_async_calls(uri)))]


async def _make_async_calls(uri):
    async with saferetry.AsyncMongoClient(uri) as client:
        handlers_0_3.connect_async(client)
        return handlers_0_3.describe(await handlers_0_3.async_calls())


def _consume(database, broker, uri):
    def has_consumed(app, total):
        documents = list(database.saferetry_progress.find({"_id.app": app}))
        return sum(each.get("next", 0) for each in documents) == total and not any("dead" in each for each in documents)

    consumer_0_3.app.client = database.client
    run_until(consumer_0_3.app, broker, lambda: has_consumed("shop", sum(map(len, consumer_0_3.MESSAGES.values()))))
    kafka = ("--kafka", broker.address, "--yes")
    consumer_0_3.fixes.add("refunds")
    command_line.run("dead-letters", "redrive", consumer_0_3.REFERENCE, "--origin", "orders/0/3", *kafka)
    command_line.run("replay", "shop", "orders", "--partition", "1", "--from", "1", "--uri", uri, *kafka)

    handled = len(consumer_0_2.first_messages("handled", 0))
    run_until(consumer_0_2.create_app(database, "handled"), broker, lambda: has_consumed("consumer-handled", handled))
    with pytest.raises(saferetry.errors.SafeRetryError, match="rejected it"):
        run_until(consumer_0_2.create_app(database, "owed"), broker, lambda: False, {"message.max.bytes": 1_000})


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
