"""Runs commands in-process on an app of the test, and stages what a consumer leaves behind."""

import sys
import time
from types import SimpleNamespace

import pytest
from confluent_kafka import Message

from saferetry import AsyncMongoClient
from saferetry._base.steps import run
from saferetry._worker.consumer.admin.seek import positions
from saferetry._worker.consumer.processing.dead_letters import DeadLetterProducer
from saferetry._worker.consumer.processing.redrive_record import RedriveRecords
from saferetry._worker.kafka.config import KafkaConfig
from saferetry._worker.runtime.blocking import step_runner_for
from tests.tools.cli.runner import run_cli

REFERENCE = "service_under_test:app"


@pytest.fixture
def cli(kafka, monkeypatch):
    """Runs a command on an app, as in `cli(app, "dead-letters list", "--json")`."""
    monkeypatch.setenv("SAFERETRY_KAFKA_BOOTSTRAP_SERVERS", kafka.address)
    monkeypatch.setenv("SAFERETRY_KAFKA_FETCH_WAIT_MAX_MS", "10")

    def run_on(app, command, *options, answer=""):
        monkeypatch.setitem(sys.modules, "service_under_test", SimpleNamespace(app=app))
        return run_cli(*command.split(), REFERENCE, *map(str, options), answer=answer)

    return run_on


@pytest.fixture
def async_app(shop):
    """An app without handlers, whose client a command binds to an event loop of its own."""
    app = shop.app(client=AsyncMongoClient)

    def close():
        yield app.client.close

    yield app
    step_runner_for(app.client)(close())


def text_of(result):
    """Return a command's output and error, whatever its line breaks."""
    return " ".join(f"{result.output} {result.exception}".split())


def store_offset(shop, offset):
    """Store an offset as a consumer does, and return the partition's store."""
    kafka = {"bootstrap.servers": shop.kafka.address}
    (position,) = positions(shop.app().client, shop.db.name, shop.name, shop.name, kafka)
    store = position.store
    run(store.advance(offset))
    return store


def produce_singly(shop, values):
    """Produce each message in a batch of its own, so that Tansu reports the right end."""
    for value in values:
        shop.kafka.produce(shop.name, str(value).encode(), partition=0)
        shop.produced[0] += 1


@pytest.fixture
def fail(shop):
    """Lets the next message fail. Without `is_kept`, retention has deleted its letter."""
    store = store_offset(shop, 0)
    producer = DeadLetterProducer(KafkaConfig(shop.name, shop.kafka.address))
    records = RedriveRecords(shop.db.client, shop.db.name, shop.name)

    def fail_next(exc=None, *, is_kept=True, key=None, value=None, headers=None, age=0):
        offset = store.next_offset
        timestamp = (1, int((time.time() - age) * 1000))
        value = value or str(offset).encode()
        message = Message(shop.name, 0, offset, key, value, headers, timestamp=timestamp)
        run(store.advance(offset + 1, pending_dead_letter=offset))
        run(records.of(message).note_failure())
        if is_kept:
            producer.send(shop.dead, message, exc or KeyError())
        run(store.advance(offset + 1))

    return fail_next
