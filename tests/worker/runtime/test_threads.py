"""No thread of a run ends unnoticed, even if it raises a `KafkaError`, which is no exception."""

import asyncio
import sys
from contextlib import closing
from unittest.mock import Mock

import pytest
from confluent_kafka import KafkaError

import saferetry
from saferetry._worker.consumer.processing.dead_letters import DeadLetterProducer
from saferetry._worker.kafka.config import KafkaConfig
from saferetry._worker.outbox.relay.keeper import LeaseKeeper
from saferetry._worker.outbox.relay.producer import TransactionalProducer
from saferetry.errors import SafeRetryError
from tests.support import eventually

pytestmark = pytest.mark.slow  # starts and stops many consumers

CONSUMER = "_worker.consumer.service.ConsumerService"
# By a thread's name, a function that it calls.
LOOPS = {
    "poll": f"{CONSUMER}._connect",
    "0": f"{CONSUMER}._work",
    "presence": f"{CONSUMER}._be_present",
    "slow": f"{CONSUMER}._watch",
    "relay": "_worker.outbox.relay.loop.Relay._compete",
    "calls-0": "_worker.outbox.calls.workers.CallWorkers._claim",
    "leases": "_worker.outbox.calls.leases.CallLeases.keep",
    "health": "_worker.health.gauges.Sampler._sample_state",
    "backlog": "_worker.health.gauges.Sampler._sample_backlog",
    "logins": "_worker.kafka.logins.KafkaLogins.rejections",
}
OF_SHUTDOWN = {
    "offsets": f"{CONSUMER}._store_final_offsets",
    "drain": "_worker.outbox.service.OutboxService._has_new_calls",
    "abort": "_worker.runtime.access._abort",
}


def crash(*_):
    raise KafkaError(KafkaError._FAIL)


def ended_by(thread):
    return pytest.raises(SafeRetryError, match=f"-{thread} has raised KafkaError.*_FAIL")


@pytest.fixture
def app(shop):
    app = shop.app()
    app.after_commit(name="notify")(lambda: None)
    return app


@pytest.mark.parametrize("thread", LOOPS)
def test_each_loop_ends_the_run(shop, app, monkeypatch, thread):
    monkeypatch.setattr("saferetry._worker.health.gauges.is_exported", True)
    monkeypatch.setattr(f"saferetry.{LOOPS[thread]}", crash)
    shop.add_insert_handler(app)
    with ended_by(thread), shop.running(app, shutdown_timeout=0.5) as run:
        eventually(run.done)
    assert not app.status().live


@pytest.mark.parametrize("thread", OF_SHUTDOWN)
def test_each_thread_of_the_shutdown_fails_the_run(shop, app, monkeypatch, thread):
    monkeypatch.setattr(f"saferetry.{OF_SHUTDOWN[thread]}", crash)

    @app.topic(shop.name)
    def outlast_the_run(message):
        app.client[shop.db.name].effects.insert_one({})
        app.stop()
        eventually(lambda: thread != "abort" or not app.status().live)

    shop.produce([1])
    with ended_by(thread):
        shop.run(app, shutdown_timeout=2)


def test_a_letter_whose_thread_has_crashed_is_still_owed(shop, app, monkeypatch):
    monkeypatch.setattr(DeadLetterProducer, "send", crash)
    app.topic(shop.name, dead_letters=shop.dead)(lambda message: 1 / 0)
    shop.produce(["poison"])
    with ended_by("letter"), shop.running(app) as run:
        eventually(run.done)
    assert shop.db.saferetry_progress.find_one({"dead": 0})


@pytest.mark.parametrize(("end", "error"), [(sys.exit, SystemExit), (crash, SafeRetryError)])
def test_an_async_handler_ends_the_run_and_not_its_event_loop(shop, end, error):
    app = shop.app(client=saferetry.AsyncMongoClient)

    @app.topic(shop.name)
    async def leave(message):
        end()

    shop.produce([1])
    with pytest.raises(error), shop.running(app, shutdown_timeout=2) as run:
        eventually(run.done)
    assert not shop.stored_offsets


def test_a_background_task_that_exits_ends_the_run(shop):
    app = shop.app(client=saferetry.AsyncMongoClient)

    @app.topic(shop.name)
    async def start_watchdog(message):
        asyncio.get_running_loop().call_soon(sys.exit, 3)

    shop.produce([1])
    with pytest.raises(SystemExit, match="3"), shop.running(app) as run:
        eventually(run.done)


def test_the_relay_gets_the_error_of_its_leases_thread(monkeypatch):
    monkeypatch.setattr(LeaseKeeper, "_keep", crash)
    with ended_by("lease"), LeaseKeeper(Mock(), lambda _steps: None) as keeper:
        eventually(lambda: keeper.run("an operation"))


def test_the_relay_gets_the_error_of_its_receipts_thread(monkeypatch):
    monkeypatch.setattr(TransactionalProducer, "_send_offsets", crash)
    producer = TransactionalProducer(KafkaConfig("shop", ""), "relay", Mock())
    with ended_by("receipt"), closing(producer):
        producer._add_receipt([])
