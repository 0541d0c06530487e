"""Offsets and receipts of one Kafka cluster prove nothing on another."""

from contextlib import closing

import pytest
from confluent_kafka import Consumer

from saferetry._worker.kafka import clients
from saferetry._worker.outbox.relay.spans import Place, Span, receipts_for
from tests.support.broker import Broker
from tests.support.kraft import OTHER_CLUSTER_ID, KraftCluster
from tests.support.topic_reader import read_to_end
from tests.worker.outbox.publisher import Publisher, open_transaction

pytestmark = [
    pytest.mark.apache_kafka,
    pytest.mark.timeout(300),
    pytest.mark.xdist_group("relay failover"),
]

OTHERS = list("0123456789")


@pytest.fixture(scope="module")
def second_cluster():
    with Broker(KraftCluster(cluster_id=OTHER_CLUSTER_ID)) as broker:
        yield broker


@pytest.fixture
def mirror(second_cluster, shop):
    """A cluster on which the shop's topic is longer, and has none of the relay's messages."""
    second_cluster.create_topic(shop.name)
    for value in OTHERS:
        second_cluster.produce(shop.name, value.encode())
    return second_cluster


def received(broker, topic):
    return [message.value().decode() for message in read_to_end(broker, topic)]


def test_a_successor_on_a_mirror_sends_the_held_messages(shop, mirror):
    publisher = Publisher(shop)
    with open_transaction(shop.kafka, shop.name):
        publisher.publish("ab")
        with publisher.relay(shutdown_timeout=6):
            publisher.wait_until_held(2)
        publisher.publish("c")
        with publisher.relay(**{"bootstrap.servers": mirror.address}):
            publisher.wait_until_sent()
    assert received(mirror, shop.name) == [*OTHERS, *"abc"]


def test_a_mirrored_receipt_is_not_believed(shop, mirror):
    publisher = Publisher(shop)
    publisher.publish("a")
    message = publisher.outbox.find_one()
    with publisher.relay():
        publisher.wait_until_sent()
    publisher.outbox.insert_one(message)  # as if the relay had died after its commit
    batch = {"batch.ids": [message["_id"]], "batch.topics": [shop.name], "batch.receipt": 7}
    lease = publisher.leases.find_one_and_update({}, {"$set": batch})
    receipts = receipts_for([shop.name], 7, {Span(Place(shop.name, 0), 0, 0, 1): [0]})
    settings = {"bootstrap.servers": mirror.address}
    with closing(Consumer({**settings, "group.id": lease["kafka_id"]})) as group:
        group.committed(receipts)  # waits for the coordinator
        group.commit(offsets=receipts, asynchronous=False)

    with publisher.relay(**settings):
        publisher.wait_until_sent()
    assert received(mirror, shop.name) == [*OTHERS, "a"]


def test_a_running_relay_notices_that_its_address_leads_to_a_mirror(shop, mirror, monkeypatch):
    """The reader follows a changed address, as librdkafka does when it bootstraps again."""
    current = shop.kafka
    build = clients._build

    class Following:
        def __init__(self, settings):
            self.consumers = {
                broker: build(Consumer, {**settings, "bootstrap.servers": broker.address})
                for broker in (shop.kafka, mirror)
            }

        def __getattr__(self, name):
            return getattr(self.consumers[current], name)

        def close(self):
            for consumer in self.consumers.values():
                consumer.close()

    def connect(kind, settings):
        if kind is Consumer:
            return Following(settings)
        return build(kind, {**settings, "bootstrap.servers": current.address})

    monkeypatch.setattr(clients, "_build", connect)
    publisher = Publisher(shop)
    with open_transaction(shop.kafka, shop.name), publisher.relay():
        publisher.publish("ab")
        publisher.wait_until_held(2)
        current = mirror
        publisher.wait_until_sent()
    assert received(mirror, shop.name) == [*OTHERS, *"ab"]
