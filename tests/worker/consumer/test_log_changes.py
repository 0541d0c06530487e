"""The log changes under the stored offset: truncation, recreation, deletion and markers."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator

import pytest
from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import NewPartitions, NewTopic

from saferetry._worker.consumer.admin.seek import positions, set_offsets
from saferetry.errors import SafeRetryError
from tests.support import eventually
from tests.support.broker import Broker
from tests.support.group import TIMEOUT, committed_offset, numbers
from tests.support.kraft import KraftCluster
from tests.support.shop import GROUP_PROTOCOLS, Shop
from tests.worker.consumer.offsets import produce_anew

pytestmark = pytest.mark.apache_kafka


@pytest.fixture(scope="module")
def three_brokers() -> Iterator[tuple[Broker, KraftCluster]]:
    cluster = KraftCluster(3, {"unclean.leader.election.interval.ms": 1_000})
    with Broker(cluster) as broker:
        yield broker, cluster


def place_replicas(shop: Shop, replicas: list[list[int]]) -> None:
    """Move the shop to a new topic, whose partitions live on the given nodes only."""
    shop.name += "_placed"
    config = {"unclean.leader.election.enable": "true", "min.insync.replicas": "1"}
    topic = NewTopic(shop.name, len(replicas), replica_assignment=replicas, config=config)
    shop.kafka.admin.create_topics([topic])[shop.name].result(TIMEOUT)


@pytest.mark.timeout(400)
def test_unclean_election_stops_every_run_until_the_offset_is_set(
    open_shop: Callable[..., Shop], three_brokers: tuple[Broker, KraftCluster]
) -> None:
    broker, cluster = three_brokers
    leader, follower, _ = cluster.nodes
    shop = open_shop(broker)
    place_replicas(shop, [[leader.id, follower.id]])
    app = shop.app()
    shop.add_insert_handler(app)
    produce_anew(shop, range(5))
    advice = "truncated.*--partition 0 --from 5"

    with pytest.raises(SafeRetryError, match="truncated"), shop.running(app) as run:
        eventually(lambda: shop.effects == numbers(5), TIMEOUT)
        follower.stop()
        produce_anew(shop, range(5, 10))
        eventually(lambda: shop.effects == numbers(10), TIMEOUT)
        leader.kill()
        follower.start()
        leader.start()
        eventually(run.done, TIMEOUT)

    produce_anew(shop, range(10, 20))  # the log grows past the stored offset
    with pytest.raises(SafeRetryError, match=advice), shop.running(app) as run:
        eventually(lambda: run.done() or len(shop.effects) > 10, TIMEOUT)

    settings = {"bootstrap.servers": broker.address}
    (position,) = positions(app.client, shop.db.name, shop.name, shop.name, settings)
    set_offsets({position: 5}, shop.name, settings)
    with shop.running(app):
        eventually(lambda: shop.stored_offsets == {0: 15}, TIMEOUT)
    assert shop.effects == numbers(20)


@pytest.mark.timeout(400)
def test_partition_without_a_leader_does_not_hold_up_the_others(
    open_shop: Callable[..., Shop], three_brokers: tuple[Broker, KraftCluster]
) -> None:
    broker, cluster = three_brokers
    shop = open_shop(broker)
    place_replicas(shop, [[0], [2]])
    produce_anew(shop, range(3))
    produce_anew(shop, range(3, 6), partition=1)
    app = shop.app()
    shop.add_insert_handler(app)
    committed_offset(shop)  # creates Kafka's offsets topic, which needs all nodes
    cluster.nodes[2].stop()
    with shop.running(app):
        try:
            eventually(lambda: shop.effects == numbers(3), TIMEOUT)
        finally:
            cluster.nodes[2].start()
        eventually(lambda: shop.effects == numbers(6), TIMEOUT)


@pytest.mark.parametrize("protocol", GROUP_PROTOCOLS)
@pytest.mark.parametrize("count", [5, 10, 15])
def test_topic_recreated_under_a_running_consumer_is_processed_once(
    shop: Shop, protocol: str, count: int
) -> None:
    app = shop.app()
    shop.add_insert_handler(app)
    shop.produce(range(10))
    with shop.running(app, **{"group.protocol": protocol}) as run:
        eventually(lambda: shop.effects == numbers(10), TIMEOUT)
        shop.kafka.admin.delete_topics([shop.name])[shop.name].result(TIMEOUT)
        shop.kafka.create_topic(shop.name)
        produce_anew(shop, range(10, 10 + count))
        eventually(lambda: run.done() or str(9 + count) in shop.effects, TIMEOUT)
    assert shop.effects == numbers(10 + count)


@pytest.mark.parametrize("unknown_id", ["", "AAAAAAAAAAAAAAAAAAAAAA"])
def test_offset_without_a_topic_id_is_adopted_by_one_topic_only(
    shop: Shop, unknown_id: str
) -> None:
    former_id = {"app": shop.name, "topic": shop.name, "id": unknown_id, "partition": 0}
    shop.db.saferetry_progress.insert_one({"_id": former_id, "next": 6})
    app = shop.app()
    shop.add_insert_handler(app)
    shop.produce(range(10))
    shop.consume(app)
    assert shop.effects == numbers(6, 10)

    shop.kafka.admin.delete_topics([shop.name])[shop.name].result(TIMEOUT)
    shop.kafka.create_topic(shop.name)
    produce_anew(shop, range(10, 20))
    with shop.running(app):
        eventually(lambda: "19" in shop.effects, TIMEOUT)
    assert shop.effects == numbers(6, 20)


def test_added_partition_starts_at_its_first_message_despite_latest(shop: Shop) -> None:
    app = shop.app()
    shop.add_insert_handler(app)
    shop.produce(["old"])
    latest = {"auto.offset.reset": "latest"}
    with shop.running(app, **latest):
        eventually(app.partitions, TIMEOUT)
    admin = shop.kafka.admin
    admin.create_partitions([NewPartitions(shop.name, 2)])[shop.name].result(TIMEOUT)
    eventually(lambda: 1 in admin.list_topics(shop.name, TIMEOUT).topics[shop.name].partitions)
    produce_anew(shop, range(3), partition=1)
    with shop.running(app, **latest):
        eventually(lambda: shop.stored_offsets.get(1) == 3, TIMEOUT)
    assert shop.effects == numbers(3)


def test_reset_policy_error_refuses_to_guess_a_start_or_to_skip(shop: Shop) -> None:
    app = shop.app()
    shop.add_insert_handler(app)
    strict = {"auto.offset.reset": "error"}
    shop.produce(range(3))
    with pytest.raises(SafeRetryError, match="has no offset"):
        shop.consume(app, **strict)
    shop.consume(app)

    shop.produce(range(3, 10))
    (deletion,) = shop.kafka.admin.delete_records([TopicPartition(shop.name, 0, 7)]).values()
    deletion.result(TIMEOUT)
    with pytest.raises(SafeRetryError, match="4 messages were deleted"):
        shop.consume(app, **strict)
    shop.consume(app)
    assert shop.effects == numbers(3) + numbers(7, 10)


def test_lag_reaches_zero_behind_markers_and_aborted_messages(shop: Shop) -> None:
    producer = Producer(
        {"bootstrap.servers": shop.kafka.address, "transactional.id": shop.name, "log_level": 0}
    )
    producer.init_transactions(TIMEOUT)
    for value, end in enumerate([producer.commit_transaction, producer.abort_transaction]):
        producer.begin_transaction()
        producer.produce(shop.name, str(value), partition=0)
        producer.flush(TIMEOUT)
        end(TIMEOUT)
    app = shop.app()
    shop.add_insert_handler(app)
    with shop.running(app):
        eventually(lambda: committed_offset(shop) == 4, TIMEOUT)
        assert app.partitions()[0].lag == 0
    assert shop.effects == ["0"]
    assert shop.db.saferetry_progress.find_one({"next": 4})["epoch"] == {"next": 4, "leader": 0}


def test_lag_keeps_growing_while_the_buffer_is_full(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("saferetry._worker.consumer.processing.buffer._MAX_MESSAGES", 2)
    app = shop.app()
    release = threading.Event()

    @app.topic(shop.name)
    def wait(message) -> None:
        release.wait(3 * TIMEOUT)

    with shop.running(app):
        for _ in range(3):
            shop.produce(range(10))
            eventually(
                lambda: [each.lag for each in app.partitions()] == [shop.produced[0]], TIMEOUT
            )
        release.set()
