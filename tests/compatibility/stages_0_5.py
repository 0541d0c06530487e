"""What the services of 0.5 do before and after a change of release. Each stage prints its findings as JSON.

A stage runs in a process of its own, on 0.5 or on this release, so this module must not import `tests.support`.
"""

import io
import json
from contextlib import redirect_stdout
from types import SimpleNamespace

import pytest

import saferetry
from tests.compatibility import command_line, consumer_0_5, handlers_0_3, handlers_0_5, reports_0_5, stages_0_4
from tests.compatibility.consumer_0_2 import run_until
from tests.compatibility.handlers_0_2 import DATABASE

describe_api = stages_0_4.describe_api


def create_topics(broker):
    """Create the topics, with the messages that `begin` consumes."""
    stages_0_4.create_topics(broker)
    consumer_0_5.create_topics(broker)


def connect(client):
    stages_0_4.connect(client)
    handlers_0_5.connect(client)
    consumer_0_5.app.client = client


def begin(uri, kafka):
    """Do what `stages_0_4.begin` does, and also leave a refused offset and a message that hangs."""
    results = _printed_by(stages_0_4.begin, uri, kafka)["results"]
    with saferetry.MongoClient(uri) as client:
        connect(client)
        results += _make_calls()[0]
        _stop_consumers(client[DATABASE], SimpleNamespace(address=kafka))
        reports = reports_0_5.run_all(uri, kafka)
    print(json.dumps({"results": results, "reports": reports}))


def finish(uri, kafka):
    """Repeat every call, get the stopped consumers going, and empty the topics and the outbox."""
    with saferetry.MongoClient(uri) as client:
        connect(client)
        results, executed = _make_calls()
        reports = reports_0_5.run_all(uri, kafka)
        resume_consumers(client[DATABASE], SimpleNamespace(address=kafka))
    finished = _printed_by(stages_0_4.finish, uri, kafka)
    print(json.dumps({**finished, "results": finished["results"] + results, "reports": reports, "executed": executed}))


def resume_consumers(database, broker):
    """Accept the changed log from its second message on, and let the slow message through."""
    command_line.run("seek", consumer_0_5.REFERENCE, "audits", "--from", "1", "--kafka", broker.address, "--yes")
    consumer_0_5.slow_service.set()
    run_until(consumer_0_5.app, broker, lambda: all(stages_0_4._has_reached(database, each, 2) for each in consumer_0_5.MESSAGES))


def _printed_by(stage, *arguments):
    with redirect_stdout(io.StringIO()) as printed:
        stage(*arguments)
    return json.loads(printed.getvalue())


def _make_calls():
    """Return the result of each call, and the names of the calls whose function ran."""
    results, executed = [], []
    for name, call in handlers_0_5.CALLS.items():
        before = len(handlers_0_5.executions)
        results.append((name, handlers_0_3.describe(call())))
        if len(handlers_0_5.executions) > before:
            executed.append(name)
    return results, executed


def _stop_consumers(database, broker):
    run_until(consumer_0_5.consumer_of("audits"), broker, lambda: stages_0_4._has_reached(database, "audits", 2))
    # To the consumer, that is a log with another message in the place of its last one.
    database.saferetry_progress.update_one({"_id.topic": "audits", "next": 2}, {"$inc": {"last.timestamp": -1}})
    with pytest.raises(saferetry.errors.SafeRetryError, match="another message in the place"):
        run_until(consumer_0_5.consumer_of("audits"), broker, lambda: False)
    with pytest.raises(saferetry.errors.SafeRetryError, match="for longer than"):
        run_until(consumer_0_5.consumer_of("imports"), broker, lambda: False, {"max.poll.interval.ms": 3_000})
    consumer_0_5.slow_service.set()
