"""What the services of 0.4 do before and after a change of release; see `harness.stages`."""

import pytest

import saferetry
from tests.compatibility import command_line, consumer_0_4, handlers_0_4, outbox_0_3, reports_0_4, stages_0_3
from tests.compatibility.consumer_0_2 import run_until

CALLS = handlers_0_4.CALLS
DEAD_LETTERS = consumer_0_4.DEAD_LETTERS
commands = reports_0_4.commands


def create_topics(broker):
    """Create the topics, with the messages that `leave_work` consumes."""
    consumer_0_4.create_topics(broker)
    broker.create_topic(outbox_0_3.TOPIC)


def connect(client):
    handlers_0_4.connect(client)
    consumer_0_4.app.client = outbox_0_3.app.client = client


async def make_async_calls(uri):
    async with saferetry.AsyncMongoClient(uri) as client:
        handlers_0_4.connect_async(client)
        return {"async": await handlers_0_4.async_calls()}


def leave_work(database, broker, uri):
    """Leave dead letters, failure streaks and a backlog in the outbox."""
    _consume(database, broker)
    stages_0_3._fill_outbox(database, broker)


def finish_work(database, broker):
    """Redrive the dead letters, and empty the topics and the outbox."""
    consumer_0_4.fixes.add("refunds")
    command_line.run("dead-letters", "redrive", consumer_0_4.REFERENCE, "--kafka", broker.address, "--yes")
    run_until(consumer_0_4.app, broker, lambda: _has_reached(database, "claims", 3))
    outbox_0_3.app.retry_parked()
    run_until(outbox_0_3.app, broker, lambda: not database.saferetry_outbox.find_one())


def assert_finished(database, read):
    sent = [f"{topic}/{offset}" for topic, amounts in consumer_0_4.MESSAGES.items() for offset in range(len(amounts))]
    sent.remove("sales/3")  # discarded
    assert sorted(effect["origin"] for effect in database.sales.find()) == sorted(sent)
    values = [message.value() for message in read(outbox_0_3.TOPIC)]
    assert values == [b"opened", '{"note": "café"}'.encode(), b"\x00\xff", None, b"closed"]


def _has_reached(database, topic, offset):
    return database.saferetry_progress.find_one({"_id.topic": topic, "next": offset, "dead": {"$exists": False}})


def _consume(database, broker):
    reference = consumer_0_4.REFERENCE
    kafka = ("--kafka", broker.address, "--yes")
    run_until(consumer_0_4.consumer_of("sales"), broker, lambda: _has_reached(database, "sales", 7))
    database.sales.delete_one({"origin": "sales/6"})
    command_line.run("seek", reference, "sales", "--from", "6", *kafka)
    command_line.run("skip", reference, "sales", "--partition", "0", "--through", "6", *kafka)
    run_until(consumer_0_4.consumer_of("returns"), broker, lambda: _has_reached(database, "returns", 3))
    with pytest.raises(saferetry.errors.SafeRetryError, match="max_consecutive_failures"):
        run_until(consumer_0_4.consumer_of("claims"), broker, lambda: False)
    consumer_0_4.fixes.add("refunds")
    command_line.run("dead-letters", "redrive", reference, "--origin", "sales/0/2", *kafka)
    command_line.run("dead-letters", "discard", reference, "--origin", "sales/0/3", *kafka)
