"""Healthy topics share a Kafka transaction, which none of them can hold up or have repeated."""

import pytest
from confluent_kafka import ConsumerGroupTopicPartitions, KafkaError, KafkaException, TopicPartition

from saferetry import events
from saferetry._worker.outbox.relay.pending import PendingMessages
from saferetry._worker.outbox.relay.producer import TransactionalProducer
from tests.support import eventually
from tests.support.broker import Broker
from tests.support.clock import shorten_backoff
from tests.support.kraft import KraftCluster
from tests.worker.outbox.publisher import TIMEOUT, Publisher

pytestmark = [pytest.mark.apache_kafka, pytest.mark.timeout(300)]


@pytest.fixture
def publisher(shop, monkeypatch):
    shorten_backoff(monkeypatch, 0.1, "RELAY")
    return Publisher(shop)


@pytest.fixture
def topics(shop, publisher):
    """Three topics, each with the messages "a" and "b" in the outbox."""
    names = [f"{shop.name}.{number}" for number in range(3)]
    for name in names:
        shop.kafka.create_topic(name)
        publisher.publish("ab", name)
    return names


@pytest.fixture
def transactions(monkeypatch):
    """The topics of each transaction that is attempted."""
    attempted = []
    send = TransactionalProducer.send

    def record(self, batches, receipt):
        attempted.append(set(batches))
        return send(self, batches, receipt)

    monkeypatch.setattr(TransactionalProducer, "send", record)
    return attempted


def assert_delivered_once(publisher, topics):
    for topic in topics:
        publisher.wait_until_sent(topic)
        assert publisher.received(topic) == ["a", "b"]


def test_healthy_topics_share_a_transaction_and_a_missing_one_stays_out(
    shop, publisher, topics, transactions
):
    publisher.publish("a", f"{shop.name}.missing")
    with publisher.relay():
        assert_delivered_once(publisher, topics)
    assert transactions == [set(topics)]


@pytest.mark.parametrize(("limit", "value"), [("_MAX_MESSAGES", 4), ("_MAX_BYTES", 1)])
def test_a_transaction_is_bounded(publisher, topics, transactions, monkeypatch, limit, value):
    monkeypatch.setattr(f"saferetry._worker.outbox.relay.term.{limit}", value)
    with publisher.relay():
        assert_delivered_once(publisher, topics)
    assert list(map(len, transactions)) == ([2, 1] if limit == "_MAX_MESSAGES" else [1, 1, 1])


def test_a_topic_that_refuses_aborts_one_shared_transaction_and_then_goes_alone(
    shop, publisher, topics, transactions
):
    strict = f"{shop.name}.strict"
    shop.kafka.create_topic(strict, config={"cleanup.policy": "compact"})
    publisher.publish("a", strict)
    with publisher.relay():
        publisher.wait_until_blocked(strict, "INVALID_RECORD")
        assert_delivered_once(publisher, topics)
    shared = [each for each in transactions if each != {strict}]
    assert shared == [{strict, *topics}, set(topics)]


def test_a_topic_that_is_deleted_under_the_relay_starves_no_other(shop, publisher, topics):
    deleted, *others = topics
    with publisher.relay():
        assert_delivered_once(publisher, topics)
        shop.kafka.admin.delete_topics([deleted])[deleted].result(TIMEOUT)
        app = shop.app()
        app.once(key="value")(lambda value: [app.publish(each, value) for each in topics])("c")
        publisher.wait_until_blocked(deleted, "UNKNOWN_TOPIC_OR_PART")
        for topic in others:
            publisher.wait_until_sent(topic)
            assert publisher.received(topic) == list("abc")


def test_an_unclassified_error_of_one_topic_starves_no_other(publisher, topics, monkeypatch):
    produce = TransactionalProducer._produce

    def fail(self, topic, *args):
        if topic == topics[0]:
            raise KafkaException(KafkaError(KafkaError.UNKNOWN))
        produce(self, topic, *args)

    monkeypatch.setattr(TransactionalProducer, "_produce", fail)
    with publisher.relay():
        assert_delivered_once(publisher, topics[1:])


@pytest.mark.parametrize("event", ["nothing", "a topic is deleted", "0.3 has recorded it"])
def test_a_successor_repeats_no_topic_of_a_committed_transaction(
    shop, publisher, topics, monkeypatch, event
):
    def crash(*_args):
        app.stop()
        raise ConnectionError

    app = shop.app()
    with monkeypatch.context() as patch:
        patch.setattr(PendingMessages, "delete", crash)
        if event == "0.3 has recorded it":
            patch.setattr(
                "saferetry._worker.outbox.relay.producer.receipts_for",
                lambda names, receipt, _: [TopicPartition(name, 0, receipt) for name in names],
            )
        shop.run(app)
    batch = publisher.leases.find_one()["batch"]
    assert len(batch["ids"]) == 6
    first = batch["topics"][0]
    if event == "a topic is deleted":
        topics.remove(first)
        shop.kafka.admin.delete_topics([first])[first].result(TIMEOUT)
        eventually(lambda: not has_receipt(shop, publisher, first), TIMEOUT)
    elif event == "0.3 has recorded it":
        as_in_0_3 = {"$set": {"batch.topic": first}, "$unset": {"batch.topics": True}}
        publisher.leases.update_one({}, as_in_0_3)
    with publisher.relay():
        assert_delivered_once(publisher, topics)


def has_receipt(shop, publisher, topic):
    group = publisher.leases.find_one()["kafka_id"]
    answers = shop.kafka.admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(group)])
    return topic in [each.topic for each in answers[group].result(TIMEOUT).topic_partitions]


def test_a_topic_that_the_broker_creates_is_not_reported_as_blocked(
    open_shop, monkeypatch, request
):
    monkeypatch.setattr("saferetry._worker.outbox.relay.pending._CREATION_GRACE", TIMEOUT)
    kinds = []
    request.addfinalizer(events.listen(lambda event: kinds.append(event.kind)))
    with Broker(KraftCluster(1, {"auto.create.topics.enable": "true"})) as broker:
        publisher = Publisher(open_shop(broker))
        publisher.publish("ab", "new")
        with publisher.relay():
            assert_delivered_once(publisher, ["new"])
    assert "blocked" not in kinds
