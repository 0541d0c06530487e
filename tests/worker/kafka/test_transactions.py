"""What the outbox relay relies on in Apache Kafka, shown with plain clients."""

from contextlib import closing

import pytest
from confluent_kafka import (
    OFFSET_INVALID,
    Consumer,
    KafkaError,
    KafkaException,
    Producer,
    TopicPartition,
)

from tests.support.group import once_available

pytestmark = pytest.mark.apache_kafka

TIMEOUT = 60.0  # seconds
RECEIPT = 2**62 - 1


@pytest.fixture
def group(shop):
    """A consumer that never joins its group."""
    settings = {"bootstrap.servers": shop.kafka.address, "group.id": shop.name, "log_level": 0}
    with closing(Consumer(settings)) as consumer:
        # A new broker needs a moment to load its group coordinator.
        once_available(receipt_of, consumer, shop.name)
        yield consumer


def take_over(shop):
    producer = Producer(
        {"bootstrap.servers": shop.kafka.address, "transactional.id": shop.name, "log_level": 0}
    )
    producer.list_topics(shop.name, TIMEOUT)
    producer.init_transactions(TIMEOUT)
    return producer


def send(shop, group, producer, value, receipt, *, commit=True):
    producer.begin_transaction()
    producer.produce(shop.name, value)
    producer.flush(TIMEOUT)
    offsets = [TopicPartition(shop.name, 0, receipt)]
    producer.send_offsets_to_transaction(offsets, group.consumer_group_metadata(), TIMEOUT)
    if commit:
        producer.commit_transaction(TIMEOUT)


def receipt_of(group, topic, timeout=TIMEOUT):
    [partition] = group.committed([TopicPartition(topic, 0)], timeout)
    assert partition.error is None
    return partition.offset


def first_value(shop):
    return shop.read(shop.name, 1, TIMEOUT)[0].value()


def test_a_successor_reads_the_last_receipt_even_if_it_is_lower(shop, group):
    for receipt in (RECEIPT, 7):
        send(shop, group, take_over(shop), b"sent", receipt)
        take_over(shop)
        assert receipt_of(group, shop.name) == receipt


def test_a_successor_aborts_the_open_transaction_with_its_receipt(shop, group):
    zombie = take_over(shop)
    send(shop, group, zombie, b"zombie", RECEIPT, commit=False)
    successor = take_over(shop)
    assert receipt_of(group, shop.name) == OFFSET_INVALID
    with pytest.raises(KafkaException) as raised:
        zombie.commit_transaction(TIMEOUT)
    assert raised.value.args[0].code() == KafkaError._FENCED
    send(shop, group, successor, b"successor", 7)
    assert first_value(shop) == b"successor"


def test_a_producer_that_was_idle_during_the_takeover_is_fenced(shop, group):
    zombie = take_over(shop)
    successor = take_over(shop)
    with pytest.raises((KafkaException, SystemError)):
        send(shop, group, zombie, b"zombie", RECEIPT)
    send(shop, group, successor, b"successor", 7)
    assert first_value(shop) == b"successor"


def test_no_receipt_is_reported_while_a_transaction_is_undecided(shop, group):
    producer = take_over(shop)
    send(shop, group, producer, b"open", RECEIPT, commit=False)
    with pytest.raises(KafkaException):
        receipt_of(group, shop.name, timeout=1)
    producer.commit_transaction(TIMEOUT)
    assert receipt_of(group, shop.name) == RECEIPT


def test_an_unknown_group_or_topic_has_no_receipt(shop, group):
    assert receipt_of(group, shop.name) == OFFSET_INVALID
    assert receipt_of(group, f"{shop.name}.missing") == OFFSET_INVALID
