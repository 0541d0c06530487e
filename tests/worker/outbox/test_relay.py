"""The relay delivers what was published, and holds back only the topic that refuses a message."""

import logging
import re
import time

import pytest
from pymongo.server_api import ServerApi

import saferetry
from saferetry import App, events
from saferetry._worker.kafka import clients
from saferetry._worker.runtime.blocking import step_runner_for
from saferetry.errors import ConfigurationError
from tests.support import eventually
from tests.support.broker import Broker
from tests.support.clock import shorten_backoff
from tests.support.kraft import KraftCluster
from tests.support.topic_reader import read_to_end
from tests.worker.outbox.publisher import TIMEOUT, Publisher

pytestmark = [pytest.mark.apache_kafka, pytest.mark.timeout(300)]


@pytest.fixture
def publisher(shop, monkeypatch):
    shorten_backoff(monkeypatch, 0.5, "BLOCKED_TOPIC")
    monkeypatch.setattr("saferetry._worker.outbox.relay.pending._CREATION_GRACE", 0.5)
    return Publisher(shop)


@pytest.fixture
def blocked_topics():
    topics = set()
    stop = events.listen(lambda event: event.kind == "blocked" and topics.add(event.handler))
    yield topics
    stop()


def closing_steps(client):
    yield client.close


@pytest.mark.parametrize("client", [saferetry.MongoClient, saferetry.AsyncMongoClient])
def test_a_backlog_and_later_messages_arrive_in_order(shop, publisher, client):
    backlog = [str(number) for number in range(1_200)]
    publisher.publish(backlog)
    with publisher.relay(shop.app(client=client)) as app:
        publisher.wait_until_sent()
        publisher.publish(["later"])
        publisher.wait_until_sent()
    step_runner_for(app.client)(closing_steps(app.client))
    assert publisher.received() == [*backlog, "later"]


def test_the_coordinator_is_not_looked_up_on_the_bootstrap_connection(
    publisher, caplog, monkeypatch
):
    """librdkafka closes that connection, and repeats a lost lookup only after half a second."""
    logger = logging.getLogger("librdkafka")
    debugging = {"debug": "protocol,metadata", "logger": logger, "log_level": 7}
    publisher.publish("a")
    monkeypatch.setattr("saferetry._worker.outbox.relay.producer._CONNECT_TIMEOUT", TIMEOUT)
    with caplog.at_level(logging.DEBUG, "librdkafka"), publisher.relay(**debugging):
        publisher.wait_until_sent()
    lookups = [text for text in caplog.messages if re.search("producer.*Sent FindCoord", text)]
    assert lookups
    assert not [text for text in lookups if "bootstrap" in text]
    # A lookup often misses that connection by luck. Only two earlier requests make it certain.
    earlier = caplog.text.partition(lookups[0])[0]
    assert len(re.findall("producer.*Request metadata.*application requested", earlier)) >= 2


def test_a_message_arrives_unchanged_with_its_id(shop, publisher):
    headers = [("a", b"\xff"), ("a", None), ("saferetry-id", "forwarded")]
    publisher.publish([None], key=b"\x00k", headers=headers)
    message_id = publisher.outbox.find_one()["id"].encode()
    with publisher.relay():
        publisher.wait_until_sent()
    [message] = read_to_end(shop.kafka, shop.name)
    assert (message.key(), message.value()) == (b"\x00k", None)
    assert message.headers() == [*headers[:2], ("saferetry-id", message_id)]


def test_the_largest_messages_arrive_although_they_exceed_one_reply(publisher):
    values = [letter * 990_000 for letter in "abcdefghijklmnopqr"]
    for value in values:
        publisher.publish([value])
    with publisher.relay():
        publisher.wait_until_sent()
    assert [hash(value) for value in publisher.received()] == [hash(value) for value in values]


def test_settings_meant_for_other_clients_do_not_hinder_the_relay(shop, publisher, mongod):
    settings = {
        "acks": 0,
        "retries": 0,
        "max.in.flight": 100,
        "enable.idempotence": False,
        "delivery.timeout.ms": 300_000,
        "socket.timeout.ms": 120_000,
        "queue.buffering.max.messages": 1,
        "linger.ms": 20_000,
        "group.instance.id": "one",
        "group.protocol": "consumer",
        "on_commit": print,
    }
    options = {"server_api": ServerApi("1", strict=True), "readPreference": "secondary"}
    publisher.publish("abc")
    with (
        saferetry.MongoClient(mongod.uri, **options) as client,
        publisher.relay(App(shop.name, client, database=shop.db.name), **settings),
    ):
        publisher.wait_until_sent()
    assert publisher.received() == list("abc")


def test_an_invalid_setting_is_refused_before_the_first_message(shop):
    app = shop.app()
    with (
        pytest.raises(ConfigurationError, match="no.such.setting"),
        shop.running(app, **{"no.such.setting": 1}) as run,
    ):
        run.result(TIMEOUT)


def test_an_app_with_any_name_can_publish(shop, publisher):
    app = App("bücher 100%", shop.app().client, database=shop.db.name)
    app.once(key="value")(lambda value: app.publish(shop.name, value))("a")
    with publisher.relay(app):
        publisher.wait_until_sent()
    assert publisher.received() == ["a"]


def test_a_missing_topic_waits_while_others_continue(shop, publisher, blocked_topics):
    missing = f"{shop.name}.missing"
    publisher.publish("abc", missing)
    with publisher.relay():
        assert publisher.wait_until_blocked(missing, "UNKNOWN_TOPIC_OR_PART")["value"] == b"a"
        publisher.publish("x")
        publisher.wait_until_sent()
        shop.kafka.create_topic(missing)
        publisher.wait_until_sent(missing)
    assert publisher.received(missing) == list("abc")
    assert missing in blocked_topics


@pytest.mark.parametrize(
    ("config", "settings", "error"),
    [
        ({"max.message.bytes": "2000"}, {}, "MSG_SIZE_TOO_LARGE"),
        ({}, {"message.max.bytes": 2_000}, "MSG_SIZE_TOO_LARGE"),
        ({"cleanup.policy": "compact"}, {}, "INVALID_RECORD"),
    ],
    ids=["too large for the topic", "too large for the client", "no key"],
)
def test_a_refused_message_holds_up_its_topic_until_it_is_deleted(
    shop, publisher, caplog, config, settings, error
):
    strict = f"{shop.name}.strict"
    shop.kafka.create_topic(strict, config=config)
    publisher.publish("a", strict, key="a")
    publisher.publish(["secret" * 1_000], strict)
    publisher.publish("b", strict, key="b")
    with publisher.relay(**settings):
        poison = publisher.wait_until_blocked(strict, error)
        publisher.publish("x")
        publisher.wait_until_sent()
        assert publisher.received(strict) == ["a"]
        publisher.outbox.delete_one({"_id": poison["_id"]})
        publisher.wait_until_sent(strict)
    assert publisher.received(strict) == ["a", "b"]
    assert str(poison["_id"]) in caplog.text
    assert "secret" not in caplog.text


def test_an_unreachable_broker_is_reported_and_a_healthy_relay_takes_over(publisher, monkeypatch):
    monkeypatch.setattr("saferetry._worker.outbox.relay.loop._PROBLEM_GRACE", 0)
    monkeypatch.setattr("saferetry._worker.outbox.relay.producer._REQUEST_TIMEOUT", 3)
    # The broker's listener does not speak TLS.
    with publisher.relay(**{"security.protocol": "SSL"}) as app:
        publisher.publish("a")
        eventually(lambda: "the relay cannot send" in str(app.status().problems), TIMEOUT)
        assert app.status().live
        with publisher.relay():
            publisher.wait_until_sent()
    assert publisher.received() == ["a"]


def test_the_relay_reports_and_can_stop_while_groups_have_no_coordinator(open_shop):
    # One broker cannot create the topic in which coordinators keep their groups.
    with Broker(KraftCluster(1, {"offsets.topic.replication.factor": 3})) as kafka:
        publisher = Publisher(open_shop(kafka))
        with publisher.relay() as app:
            publisher.publish("a")
            cause = "Kafka is up, but the coordinator of the relay's group is not available"
            eventually(lambda: cause in "".join(app.status().problems), TIMEOUT)
        assert publisher.outbox.count_documents({}) == 1
        assert publisher.received() == []


def test_a_wrong_clock_is_no_reason_to_delete_a_message(shop, publisher, monkeypatch, caplog):
    class HoursAhead(clients.Producer):
        def produce(self, *arguments, **options):
            super().produce(*arguments, **options, timestamp=int(time.time() + 7_200) * 1_000)

    monkeypatch.setattr(clients, "Producer", HoursAhead)
    strict = f"{shop.name}.strict"
    shop.kafka.create_topic(strict, config={"message.timestamp.after.max.ms": "3600000"})
    publisher.publish("a", strict)
    with publisher.relay():
        publisher.wait_until_blocked(strict, "INVALID_TIMESTAMP")
    assert "correct the clock" in caplog.text
    assert "deleting" not in caplog.text
