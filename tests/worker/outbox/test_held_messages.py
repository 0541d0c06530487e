"""Behind another producer's open transaction, messages are held, counted and sent only once."""

import threading

import pytest
from bson import Timestamp
from pymongo import WriteConcern, monitoring

import saferetry
from saferetry import App
from saferetry._base.steps import run
from saferetry._tools.cli.doctor import examine
from saferetry._worker.outbox.relay.producer import TransactionalProducer
from saferetry._worker.outbox.relay.reader import Reader
from saferetry._worker.outbox.report import report_on
from saferetry._worker.registry import registry_of
from tests.support import eventually
from tests.support.clock import shorten_backoff
from tests.support.topic_reader import read_to_end
from tests.worker.outbox.publisher import QUICK_STOP, TIMEOUT, Publisher, open_transaction

pytestmark = [pytest.mark.apache_kafka, pytest.mark.timeout(300)]


@pytest.fixture
def publisher(shop, monkeypatch):
    shorten_backoff(monkeypatch, 0.1, "RELAY")
    return Publisher(shop)


def test_held_messages_are_counted_and_hold_up_no_other_partition(open_shop):
    shop = open_shop(partitions=2)
    publisher = Publisher(shop)
    with publisher.relay() as app:
        with open_transaction(shop.kafka, shop.name):
            for value in "ab":
                publisher.publish(value, key="d")  # partition 0
                publisher.publish(value.upper(), key="a")
                publisher.wait_until_held(ord(value) - ord("a") + 1)
            assert [each["value"] for each in publisher.outbox.find()] == [b"a", b"b"]
            assert app.backlog()["messages"] == 2
            assert app.backlog()["oldest"] is not None
        publisher.wait_until_sent()
    assert sorted(publisher.received()) == list("ABab")


def test_a_refused_message_behind_held_ones_is_reported(shop, publisher):
    publisher.publish("abc")
    held = {"partition": 0, "first": 0, "last": 0}
    publisher.outbox.update_one({"value": b"a"}, {"$set": {"held": held}})
    publisher.outbox.update_one({"value": b"b"}, {"$set": {"error": "INVALID_RECORD"}})
    store = registry_of(shop.app()).outbox
    [topic] = eventually(lambda: run(report_on(store)).blocked_topics)
    assert (topic.count, topic.held, topic.error) == (3, 1, "INVALID_RECORD")
    assert topic.head_id == publisher.outbox.find_one({"value": b"b"})["_id"]


def test_the_doctor_counts_held_messages_and_says_what_to_do(shop, publisher, mongod):
    publisher.publish("ab")
    old = {"ts": Timestamp(1, 1), "held": {"partition": 0, "first": 0, "last": 0}}
    outbox = publisher.outbox.with_options(write_concern=WriteConcern("majority"))
    outbox.update_one({"value": b"a"}, {"$set": old})
    findings = examine(mongod.uri.replace("/?", f"/{shop.db.name}?"))
    [advice] = [each.change for each in findings if each.topic == "outbox"]
    assert "2 messages" in advice
    assert "That includes 1 held message" in advice
    assert "open transaction" in advice


def test_a_successor_neither_fetches_nor_repeats_on_a_compacted_topic(shop, publisher, monkeypatch):
    topic = f"{shop.name}.compacted"
    shop.kafka.create_topic(topic, config={"cleanup.policy": "compact"})
    fetched = []
    monkeypatch.setattr(Reader, "is_visible", lambda _reader, span: fetched.append(span))
    with open_transaction(shop.kafka, topic):
        for count, value in enumerate("ab", 1):
            publisher.publish(value, topic, key="k")
            with publisher.relay(**QUICK_STOP):
                publisher.wait_until_held(count)
    with publisher.relay():
        publisher.wait_until_sent(topic)
    # Compaction could have removed what a fetch looks for.
    assert not fetched
    assert publisher.received(topic) == list("ab")


def test_an_abort_repeats_no_held_message_that_has_arrived(shop, publisher, monkeypatch):
    def die(_producer):
        patch.undo()
        raise ConnectionError

    with publisher.relay():
        with open_transaction(shop.kafka, shop.name), monkeypatch.context() as patch:
            publisher.publish("ab")
            publisher.wait_until_held(2)
            patch.setattr(TransactionalProducer, "_commit", die)
            publisher.publish("c")
            eventually(lambda: publisher.leases.find_one({"batch.doubted": shop.name}), TIMEOUT)
        publisher.wait_until_sent()
    assert publisher.received() == list("abc")


def test_the_shutdown_waits_for_held_messages(shop, publisher, monkeypatch):
    monkeypatch.setattr("saferetry._worker.outbox.relay.loop._SETTLE_TIMEOUT", 0)
    publisher.publish("a")
    app = shop.app()
    with shop.running(app, shutdown_timeout=2 * TIMEOUT) as running:
        with open_transaction(shop.kafka, shop.name):
            publisher.publish("b")
            eventually(lambda: publisher.outbox.find_one({"value": b"b", "held.first": {"$gt": 0}}))
            app.stop()
            with pytest.raises(TimeoutError):
                running.result(2)
        running.result(TIMEOUT)
    assert publisher.outbox.count_documents({}) == 0


def test_a_shutdown_that_leaves_held_messages_is_clean_and_says_so(shop, publisher, caplog):
    with open_transaction(shop.kafka, shop.name), publisher.relay(shutdown_timeout=12) as app:
        publisher.publish("a")
        publisher.wait_until_held(1)
    assert not registry_of(app).was_cut_short
    assert "leaves held messages in the outbox for its successor: 1" in caplog.text


def test_held_messages_of_a_recreated_topic_are_sent_again(shop, publisher, monkeypatch):
    monkeypatch.setattr("saferetry._worker.outbox.relay.proof._ROUTINE_PATIENCE", 0.5)
    publisher.publish("a")
    with publisher.relay():
        publisher.wait_until_sent()
    publisher.publish("bc")
    publisher.outbox.update_many({}, {"$set": {"held": {"partition": 0, "first": 8, "last": 9}}})
    with publisher.relay():
        publisher.wait_until_sent()
    assert publisher.received() == list("abc")


@pytest.mark.parametrize("cause", ["the lease is deleted", "a transaction never ends"])
def test_what_cannot_be_proven_is_sent_again_with_its_id(shop, publisher, monkeypatch, cause):
    with open_transaction(shop.kafka, shop.name):
        publisher.publish("ab")
        with publisher.relay(**QUICK_STOP):
            publisher.wait_until_held(2)
        first = publisher.outbox.find_one()["held"]["first"]
        if cause == "the lease is deleted":
            publisher.leases.delete_many({})
        else:
            monkeypatch.setattr("saferetry._worker.outbox.relay.proof._LAST_PATIENCE", 0.5)
        with publisher.relay(**QUICK_STOP):
            eventually(lambda: publisher.outbox.find_one({"held.first": {"$gt": first}}), TIMEOUT)
    messages = [(each.value(), *each.headers()) for each in read_to_end(shop.kafka, shop.name)]
    assert len(messages) >= 4
    assert messages == messages[:2] * (len(messages) // 2)


class RelayCommands(monitoring.CommandListener):
    """The names of the commands that the relay's thread sends."""

    def __init__(self):
        self.names = []

    def started(self, event):
        if "relay" in threading.current_thread().name:
            self.names.append(event.command_name)

    def succeeded(self, event):
        pass

    def failed(self, event):
        pass


def test_an_undisturbed_round_takes_four_commands(shop, publisher, mongod, monkeypatch):
    monkeypatch.setattr("saferetry._worker.outbox.relay.lease.Lease.needs_renewal", False)
    monkeypatch.setattr("saferetry._worker.outbox.relay.producer._SHORTEST_RESEND", TIMEOUT)
    monkeypatch.setattr("saferetry._worker.outbox.relay.reader._TIMEOUT", TIMEOUT)
    monkeypatch.setattr("saferetry._worker.outbox.relay.proof._MARKER_PAUSES", [0.01] * 9_000)
    commands = RelayCommands()
    publisher.publish(map(str, range(1_500)))
    with (
        saferetry.MongoClient(mongod.uri, event_listeners=[commands]) as client,
        publisher.relay(App(shop.name, client, database=shop.db.name)),
    ):
        publisher.wait_until_sent()
    start = commands.names.index("find") - 1
    assert commands.names[start : start + 12] == ["aggregate", "find", "update", "delete"] * 3
