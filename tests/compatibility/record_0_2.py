"""Lets release 0.2 write the fixtures. Run it only to add cases, on MongoDB 6.0, the newest server that 0.2 works with.

    mkdir -p .out/0.2 && git archive 48c3885 | tar -x -C .out/0.2
    python3 -m venv .out/0.2/venv && .out/0.2/venv/bin/pip install '.out/0.2[lab,testing]' aiokafka pytest
    .out/0.2/venv/bin/python -m tests.compatibility.record_0_2

The imports of saferetry in this module are those of that release.
"""

import asyncio
import dataclasses
import importlib.metadata
import os
import subprocess
import sys
from pathlib import Path
from typing import get_args

import pytest

import saferetry
from saferetry.lab.broker import Broker
from saferetry.lab.mongod import Mongod
from tests.compatibility import consumer_0_2, fixtures, handlers_0_2, public_api, script_0_2

COMMIT = "48c3885"
DOCUMENTED = {
    "saferetry": saferetry.__all__ + [f"App.{name}" for name in vars(saferetry.App) if not name.startswith("_")],
    "saferetry.app": ["App"],
    "saferetry.client": ["MongoClient", "AsyncMongoClient"],
    "saferetry.errors": [name for name in vars(saferetry.errors) if name.endswith("Error")],
    "saferetry.events": ["listen", "Event"],
    "saferetry.metrics": ["to_prometheus", "to_opentelemetry"],
    "saferetry.settings": ["Settings"],
    "saferetry.testing": ["MockClient", "AsyncMockClient", "deliver_twice", "lose_reply"],
}


def require_the_release():
    package = Path(saferetry.__file__).parent
    for path in package.rglob("*.py"):
        command = ["git", "show", f"{COMMIT}:src/saferetry/{path.relative_to(package)}"]
        if subprocess.run(command, capture_output=True, check=False).stdout != path.read_bytes():
            sys.exit(f"{path} differs from commit {COMMIT}.\n\n{__doc__}")


def record_api():
    return {
        "names": [public_api.describe(f"{module}:{name}") for module, names in DOCUMENTED.items() for name in names],
        "settings": list(dataclasses.asdict(saferetry.Settings()).items()),
        "event_kinds": get_args(saferetry.events.Kind),
        "commands": public_api.commands(),
        "extras": importlib.metadata.metadata("saferetry").get_all("Provides-Extra"),
    }


async def record_async_calls(uri):
    async with saferetry.AsyncMongoClient(uri) as handlers_0_2.async_app.client:
        return await handlers_0_2.async_calls()


def record_calls(database, uri):
    handlers_0_2.app.client = database.client
    with pytest.raises(ValueError, match="unhandled"):
        handlers_0_2.may_raise("k", ValueError("unhandled"))
    return {
        "results": [(name, repr(call())) for name, call in handlers_0_2.CALLS.items()],
        "async_results": asyncio.run(record_async_calls(uri)),
        "script_output": subprocess.check_output([sys.executable, script_0_2.__file__, uri], text=True).splitlines(),
        "indexes": list(database.saferetry_records.list_indexes()),
        "saferetry_records": list(database.saferetry_records.find()),
    }


def consume(database, broker, topic):
    consumer_0_2.create_topic(broker, topic)
    app = consumer_0_2.create_app(database, topic)
    total = sum(len(consumer_0_2.first_messages(topic, partition)) for partition in consumer_0_2.PARTITIONS)

    def is_done():
        return sum(each.get("next", 0) for each in database.saferetry_progress.find({"_id.topic": topic})) == total

    if topic == "owed":
        with pytest.raises(saferetry.errors.SafeRetryError, match="does not take it"):
            consumer_0_2.run_until(app, broker, lambda: False, {"message.max.bytes": 1_000})
    else:
        consumer_0_2.run_until(app, broker, is_done)


def record_offsets(database):
    with Broker() as broker:
        broker.create_topic(consumer_0_2.DEAD_LETTERS)
        for topic in consumer_0_2.TOPICS:
            consume(database, broker, topic)
    return {"saferetry_progress": list(database.saferetry_progress.find())}


def main():
    require_the_release()
    fixtures.save("api_0_2", record_api())
    os.environ["SAFERETRY_KEEP_DAYS"] = "36500"  # the TTL index must not delete the records when a test loads them
    with Mongod() as mongod, saferetry.MongoClient(mongod.uri) as client:
        database = client[handlers_0_2.DATABASE]
        fixtures.save("records_0_2", record_calls(database, mongod.uri))
        fixtures.save("offsets_0_2", record_offsets(database))


if __name__ == "__main__":
    main()
