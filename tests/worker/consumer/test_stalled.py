"""A consumer that waits or fails names the server's error, and none of its users' data."""

from unittest.mock import Mock

import pymongo
from confluent_kafka import KafkaError

from saferetry._tools.lab.ports import reserve_port
from saferetry._worker.consumer.polling.membership import Membership
from saferetry._worker.consumer.polling.topic_watch import TopicReplacedError, TopicWatch
from saferetry._worker.kafka import clients
from saferetry._worker.kafka.config import KafkaConfig
from saferetry._worker.kafka.errors import TokenUnavailableError
from saferetry._worker.runtime.status import StatusReporter
from tests.support import eventually, fail_command
from tests.worker.consumer.waiting import both_apis, impatient, pauses, troubled_app

__all__ = ["impatient", "pauses"]

LONG_WAIT = "saferetry._worker.consumer.processing.partition._LONG_WAIT"
MAX_TIME_EXPIRED = 50


def check_ready_while_paused(shop, app, pauses, monkeypatch, caplog):
    monkeypatch.setattr(LONG_WAIT, 0)
    monkeypatch.setattr(
        "saferetry._worker.consumer.processing.partition._PAUSE_WARNING_INTERVAL", 0
    )
    shop.produce([1])
    with shop.running(app):
        eventually(lambda: len(pauses) > 3 and app.status().ready)
    assert "waits at offset" not in caplog.text


@both_apis
def test_a_slow_query_leaves_the_worker_ready(shop, admin, pauses, monkeypatch, caplog, api_name):
    app, _ = troubled_app(shop, lambda db: db.orders.distinct("item", maxTimeMS=50), api_name)
    with fail_command(admin, app_name=shop.name, commands=["distinct"], errorCode=MAX_TIME_EXPIRED):
        check_ready_while_paused(shop, app, pauses, monkeypatch, caplog)
    assert "is paused at offset 0: ExecutionTimeout" in caplog.text


def test_an_outage_of_a_second_cluster_leaves_the_worker_ready(shop, pauses, monkeypatch, caplog):
    with pymongo.MongoClient("127.0.0.1", reserve_port(), serverSelectionTimeoutMS=0) as archive:
        app, _ = troubled_app(shop, lambda _db: archive.shop.orders.find_one())
        check_ready_while_paused(shop, app, pauses, monkeypatch, caplog)
    assert "is paused at offset 0: ServerSelectionTimeoutError" in caplog.text


def test_a_handlers_own_retries_leave_the_worker_ready(shop, monkeypatch, caplog):
    monkeypatch.setattr(LONG_WAIT, 0, raising=False)

    def call_service(_db):
        raise ConnectionError

    app, calls = troubled_app(shop, call_service, retry_on=ConnectionError)
    shop.produce([1])
    with shop.running(app):
        eventually(lambda: len(calls) > 3 and app.status().ready)
    assert "waits at offset" not in caplog.text


def test_a_long_rebalance_shows_the_consumers_last_error(driven_clock):
    seen_by_user = []
    reporter = StatusReporter("shop", "run")
    membership = Membership(KafkaConfig("shop", {"error_cb": seen_by_user.append}), reporter)
    membership.settings["error_cb"](KafkaError(KafkaError._TRANSPORT, "Connection refused"))
    membership.settings["error_cb"](KafkaError(KafkaError._ALL_BROKERS_DOWN))
    membership.report(is_reachable=True)
    driven_clock.advance(60)
    assert reporter.status().problems[0].endswith("last error: Connection refused")
    assert len(seen_by_user) == 2


def test_a_message_that_a_validator_refuses_is_logged_with_the_code(shop, caplog):
    shop.db.create_collection("effects", validator={"value": {"$type": "int"}})
    app = shop.app()
    shop.add_insert_handler(app, dead_letters=shop.dead)
    shop.produce(["a customer's name"])
    shop.consume(app)
    assert "offset 0: WriteError 121" in caplog.text
    assert "customer" not in caplog.text


def test_a_consumer_that_is_replaced_says_that_it_waits_for_a_token(shop, monkeypatch):
    def fail(*_):
        raise TokenUnavailableError

    app = shop.app()
    shop.add_insert_handler(app)
    with shop.running(app):
        eventually(app.status)
        with monkeypatch.context() as patch:
            patch.setattr(clients, "group_consumer", fail)
            patch.setattr(TopicWatch, "check_if_idle", Mock(side_effect=TopicReplacedError))
            eventually(lambda: "no token for Kafka" in str(app.status()))
        eventually(app.status)


def test_a_missing_primary_is_reported_with_the_drivers_error(shop, admin, monkeypatch):
    monkeypatch.setattr("saferetry._worker.consumer.polling.consumer._ELECTION_GRACE", 0)
    app = shop.app()
    shop.add_insert_handler(app)
    commands = ["hello", "isMaster", "find", "aggregate", "distinct"]
    with shop.running(app):
        eventually(app.status)
        with fail_command(admin, app_name=shop.name, commands=commands, closeConnection=True):
            eventually(lambda: "MongoDB has no primary; AutoReconnect" in app.status().problems)
