"""What the services of 0.5 add to the stages of earlier releases; see `harness.stages`."""

import pytest

import saferetry
from tests.compatibility import command_line, consumer_0_5, handlers_0_5, reports_0_5, stages_0_4
from tests.compatibility.consumer_0_2 import run_until

CALLS = handlers_0_5.CALLS
create_topics = consumer_0_5.create_topics
commands = reports_0_5.commands


def connect(client):
    handlers_0_5.connect(client)
    consumer_0_5.app.client = client


def finish_work(database, broker):
    """Accept the changed log from its second message on, and let the slow message through."""
    command_line.run("seek", consumer_0_5.REFERENCE, "audits", "--from", "1", "--kafka", broker.address, "--yes")
    consumer_0_5.slow_service.set()
    run_until(consumer_0_5.app, broker, lambda: all(stages_0_4._has_reached(database, each, 2) for each in consumer_0_5.MESSAGES))


def assert_finished(database, read):
    audited = {each["origin"] for each in database.audited.find()}
    assert audited == {"audits/0", "audits/1", "imports/0", "imports/1"}


def leave_work(database, broker, uri):
    """Leave a refused offset and a message that hangs."""
    run_until(consumer_0_5.consumer_of("audits"), broker, lambda: stages_0_4._has_reached(database, "audits", 2))
    # To the consumer, that is a log with another message in the place of its last one.
    database.saferetry_progress.update_one({"_id.topic": "audits", "next": 2}, {"$inc": {"last.timestamp": -1}})
    with pytest.raises(saferetry.errors.SafeRetryError, match="another message in the place"):
        run_until(consumer_0_5.consumer_of("audits"), broker, lambda: False)
    with pytest.raises(saferetry.errors.SafeRetryError, match="for longer than"):
        run_until(consumer_0_5.consumer_of("imports"), broker, lambda: False, {"max.poll.interval.ms": 3_000})
    consumer_0_5.slow_service.set()
