"""Assigning and polling. CI repeats these tests with the oldest supported confluent-kafka."""

import logging
import time
from unittest.mock import Mock

import pytest
from confluent_kafka import Consumer, TopicPartition

from saferetry._worker.consumer.polling.consumer import poll_many
from saferetry._worker.consumer.polling.fetcher import assign_paused, wake_fetching_threads
from saferetry._worker.kafka.config import KafkaConfig
from tests.support import eventually
from tests.support.shop import consumer_settings

pytestmark = pytest.mark.apache_kafka

TIMEOUT = 30  # seconds


def test_a_pause_after_the_end_of_a_partition_skips_no_message(shop):
    """librdkafka pauses and resumes every partition in a rebalance."""
    partition = TopicPartition(shop.name, 0, 0)
    settings = {"group.id": shop.name, "enable.partition.eof": True}

    def polls_the_end_behind_a_message():
        shop.produce("a")
        time.sleep(1)  # for both to be prefetched
        events = poll_many(consumer, 1)
        return len(events) > 1 and events[-1].error() and events[-1].offset() == shop.produced[0]

    with Consumer(consumer_settings(shop.kafka, settings)) as consumer:
        consumer.assign([partition])
        eventually(polls_the_end_behind_a_message, TIMEOUT)
        consumer.pause([partition])
        shop.produce("bc")
        consumer.resume([partition])

        assert eventually(lambda: poll_many(consumer, 1), TIMEOUT)[0].value() == b"b"


def test_nothing_is_fetched_for_a_new_partition_however_slow_the_polling_thread(shop):
    """The placeholder is the start of the log, which a broker would have to read from disk."""

    class SlowConsumer(Consumer):
        def incremental_assign(self, partitions):
            super().incremental_assign(partitions)
            self.polled = self.poll(2)

    shop.produce("a")
    with SlowConsumer(consumer_settings(shop.kafka, {"group.id": shop.name})) as consumer:
        assign_paused(consumer, [TopicPartition(shop.name, 0)])
        assert consumer.polled is None

        consumer.resume(consumer.assignment())
        assert eventually(lambda: consumer.poll(1), TIMEOUT).value() == b"a"


def test_a_start_at_offset_zero_wakes_the_fetching_thread(shop, caplog):
    """That thread would otherwise sleep for the rest of a second."""
    app = shop.app()
    shop.add_insert_handler(app)
    shop.produce("a")
    with caplog.at_level(logging.DEBUG, "librdkafka"):
        shop.consume(
            app, debug="topic,queue,fetch", logger=logging.getLogger("librdkafka"), log_level=7
        )
    since_resuming = caplog.text.partition(f"Resuming {shop.name} [0]")[2]
    assert "Wake-up" in since_resuming.partition(f"Pause {shop.name} [0]")[0]


@pytest.mark.parametrize(
    ("login", "wakes"),
    [
        ({"security.protocol": "SASL_SSL"}, False),
        ({"security.protocol": "sasl_plaintext", "sasl.mechanism": "GSSAPI"}, False),
        ({"security.protocol": "SASL_SSL", "sasl.mechanism": "PLAIN"}, True),
        ({"security.protocol": "SASL_SSL", "sasl.mechanisms": "SCRAM-SHA-512"}, True),
        ({"security.protocol": "SSL"}, True),
    ],
)
def test_waking_does_not_wait_for_a_login_with_kerberos(login, wakes):
    """The wheels of confluent-kafka for Linux lack Kerberos, so this needs a stand-in."""
    consumer = Mock(spec=["set_sasl_credentials"])
    wake_fetching_threads(consumer, KafkaConfig("shop", login))
    assert consumer.set_sasl_credentials.called == wakes
