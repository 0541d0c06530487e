"""What Kafka does to a commit while its partition has no leader, with a plain producer."""

import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import NewTopic

from tests.support.broker import Broker
from tests.support.group import TIMEOUT
from tests.support.kafka_distribution import SKIPS_MARKERS
from tests.support.kraft import KraftCluster
from tests.support.topic_reader import read_to_end

pytestmark = pytest.mark.apache_kafka

TOPIC = "orders"


def begin_with(producer, value):
    producer.begin_transaction()
    producer.produce(TOPIC, value, partition=0)
    assert producer.flush(TIMEOUT) == 0


def test_later_abort_undoes_the_commit_only_on_the_releases_that_the_manual_names():
    kept = [] if SKIPS_MARKERS else [b"committed"]
    cluster = KraftCluster(3)
    leader = cluster.nodes[2]
    with Broker(cluster) as kafka:
        config = {"min.insync.replicas": "1"}
        topic = NewTopic(TOPIC, 1, replica_assignment=[[leader.id]], config=config)
        kafka.admin.create_topics([topic])[TOPIC].result(TIMEOUT)
        kafka.wait_for_leaders(TOPIC, 1)
        settings = {"transactional.id": "plain", "transaction.timeout.ms": 300_000, "log_level": 0}
        producer = Producer({"bootstrap.servers": cluster.address, **settings})
        producer.init_transactions(TIMEOUT)

        begin_with(producer, b"committed")
        leader.stop()
        producer.commit_transaction(TIMEOUT)
        leader.start()
        begin_with(producer, b"aborted")
        producer.abort_transaction(TIMEOUT)

        stored = [each.value() for each in read_to_end(kafka, TOPIC, "read_uncommitted")]
        assert stored == [b"committed", b"aborted"]
        assert [each.value() for each in read_to_end(kafka, TOPIC)] == kept
