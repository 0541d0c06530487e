"""Offsets stored in MongoDB stay consistent with the data, across restores and other consumers."""

from __future__ import annotations

import logging
import math
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import pytest
from bson import decode, encode
from confluent_kafka import KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient
from pymongo import WriteConcern

from saferetry import App, MongoClient
from saferetry._worker.consumer.polling.commits import OffsetCommitter
from saferetry._worker.consumer.processing.partition import Partition
from saferetry.errors import SafeRetryError
from tests.support import eventually
from tests.support.decoders import DISTORTING_REGISTRY
from tests.support.shop import Shop

pytestmark = pytest.mark.slow  # starts and stops many consumers


def backup(shop: Shop) -> dict[str, list[Any]]:
    """Return all documents of the shop's database."""
    return {name: list(shop.db[name].find()) for name in shop.db.list_collection_names()}


def restore(shop: Shop, snapshot: dict[str, list[Any]]) -> None:
    """Atomically restore the handlers' writes and the offsets from a backup."""

    def replace_documents(session: Any) -> None:
        for name in ("effects", "saferetry_progress"):
            shop.db[name].delete_many({}, session=session)
            shop.db[name].insert_many(snapshot[name], session=session)

    with shop.db.client.start_session() as session:
        session.with_transaction(replace_documents)


# With the small buffer, fetching is paused when the backup is restored.
@pytest.mark.parametrize(("max_batch_size", "buffer_size"), [(1, 1_000), (20, 1_000), (1, 50)])
def test_running_consumer_reprocesses_messages_after_a_backup_is_restored(
    shop: Shop,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    max_batch_size: int,
    buffer_size: int,
) -> None:
    monkeypatch.setattr("saferetry._worker.consumer.processing.buffer._MAX_MESSAGES", buffer_size)
    app = shop.app()
    shop.add_insert_handler(app, max_batch_size=max_batch_size)
    shop.produce(range(100))
    shop.consume(app)
    snapshot = backup(shop)
    shop.produce(range(100, 300))
    with shop.running(app), caplog.at_level(logging.WARNING, "saferetry"):
        eventually(lambda: shop.stored_offsets[0] > 150)
        restore(shop, snapshot)
        shop.produce(range(300, 350))
        eventually(lambda: shop.stored_offsets == shop.produced)
    assert shop.effects == [str(number) for number in range(350)]
    assert "went back" in caplog.text


def test_worker_skips_a_partition_that_is_waiting_for_a_rewind() -> None:
    topic = SimpleNamespace(max_batch_size=1, buffers_writes=False)
    store = SimpleNamespace(app="shop", next_offset=5, is_assigned=False)
    partition = Partition(topic, store, client=None, run_steps=None, dead_letters=None)
    partition.buffer.extend(["a stale message, which would raise if it were processed"], [1])
    # Another worker has requested the rewind since this one checked `has_work`.
    partition.rewind_to = 3
    partition.process()


def test_consumer_stops_when_its_stored_offset_disappears(shop: Shop) -> None:
    app = shop.app()
    shop.add_insert_handler(app)
    shop.produce(range(10))
    with pytest.raises(SafeRetryError, match="seek"), shop.running(app) as run:
        eventually(lambda: shop.stored_offsets == shop.produced)
        shop.db.saferetry_progress.drop()
        shop.produce(["new"])
        eventually(run.done)
    assert shop.effects == [str(number) for number in range(10)]


def test_messages_without_writes_are_not_redelivered_after_a_clean_restart(
    shop: Shop,
) -> None:
    seen = []
    app = shop.app()

    @app.topic(shop.name)
    def mail(message) -> None:
        seen.append(message.offset())
        if message.offset() % 3 == 0:
            app.client[shop.db.name].effects.insert_one({"value": message.value().decode()})

    shop.produce(range(50))
    with shop.running(app):
        eventually(lambda: len(seen) >= 20)
    shop.consume(app)
    assert seen == list(range(50))
    assert shop.effects == [str(number) for number in range(0, 50, 3)]


def test_rest_of_a_batch_is_processed_when_a_concurrent_consumer_took_its_first_message(
    shop: Shop,
) -> None:
    shop.produce(range(10))
    app = shop.app()
    competitors = iter([shop.db])

    def process_first_message(database: Any) -> None:
        with database.client.start_session() as session, session.start_transaction():
            database.by_competitor.insert_one({"value": "0"}, session=session)
            database.saferetry_progress.update_one(
                {"next": 0}, {"$set": {"next": 1}}, session=session
            )

    @app.topic(shop.name, max_batch_size=10)
    def add(message) -> None:
        app.client[shop.db.name].effects.insert_one({"value": message.value().decode()})
        for database in competitors:
            with ThreadPoolExecutor(1) as pool:
                pool.submit(process_first_message, database).result()

    shop.consume(app)
    assert shop.db.by_competitor.count_documents({}) == 1
    assert shop.effects == [str(number) for number in range(1, 10)]


def test_batch_is_discarded_when_a_concurrent_consumer_has_processed_it(
    shop: Shop,
) -> None:
    shop.produce(range(10))
    app = shop.app()

    @app.topic(shop.name, max_batch_size=10)
    def add(message) -> None:
        # This precedes the transaction's first statement, so there is no write conflict.
        with ThreadPoolExecutor(1) as pool:
            pool.submit(
                shop.db.saferetry_progress.update_one, {"next": 0}, {"$set": {"next": 10}}
            ).result()
        app.client[shop.db.name].effects.insert_one({"value": message.value().decode()})

    shop.consume(app)
    assert shop.effects == []


def test_batch_stops_at_a_conflict_with_a_consumer_that_has_processed_it(
    shop: Shop, monkeypatch
) -> None:
    monkeypatch.setattr("saferetry._engine.transaction.transaction._SLOW_STATEMENT", -math.inf)
    shop.db.totals.insert_one({"n": 0})
    shop.produce(range(1))
    app = shop.app()
    finished = []

    def process_elsewhere() -> None:
        durable = shop.db.with_options(write_concern=WriteConcern("majority"))
        durable.totals.update_one({}, {"$set": {"n": 1}})
        durable.saferetry_progress.update_one({"next": 0}, {"$set": {"next": 1}})

    @app.topic(shop.name)
    def add(message) -> None:
        database = app.client[shop.db.name]
        database.totals.find_one({"_id": "absent"})  # fixes the snapshot
        with ThreadPoolExecutor(1) as pool:
            pool.submit(process_elsewhere).result()
        database.totals.update_one({}, {"$inc": {"n": 1}})
        finished.append(message.offset())

    shop.consume(app)
    assert (finished, shop.db.totals.distinct("n")) == ([], [1])


def test_stored_state_does_not_grow_with_the_number_of_messages(shop: Shop) -> None:
    app = shop.app()
    shop.add_insert_handler(app, max_batch_size=100)
    shop.produce(range(10))
    shop.consume(app)
    few = [encode(document) for document in shop.db.saferetry_progress.find()]
    shop.produce(range(300))
    shop.consume(app)
    many = [encode(document) for document in shop.db.saferetry_progress.find()]
    assert [len(document) for document in few] == [len(document) for document in many]
    assert decode(many[0])["next"] == 310
    assert shop.db.saferetry_records.count_documents({}) == 0


def test_recreated_topic_starts_at_its_first_message(shop: Shop) -> None:
    app = shop.app()
    shop.add_insert_handler(app)
    shop.produce(range(10))
    shop.consume(app)
    admin = AdminClient({"bootstrap.servers": shop.kafka.address, "log_level": 0})
    admin.delete_topics([shop.name])[shop.name].result(10)
    shop.kafka.create_topic(shop.name)
    shop.produce(range(10, 15))
    with shop.running(app):
        eventually(lambda: len(shop.effects) == 15)
    assert shop.effects == [str(number) for number in range(15)]


def test_offset_gaps_are_not_treated_as_lost_messages(shop: Shop) -> None:
    producer = Producer(
        {"bootstrap.servers": shop.kafka.address, "transactional.id": shop.name, "log_level": 0}
    )
    producer.init_transactions(10)
    for number in range(10):
        producer.begin_transaction()
        producer.produce(shop.name, str(number).encode(), partition=0)
        producer.commit_transaction(10)  # the commit marker takes up an offset
    app = shop.app()
    shop.add_insert_handler(app, max_batch_size=3)
    with shop.running(app):
        eventually(lambda: shop.stored_offsets.get(0, 0) >= 19)
    assert shop.effects == [str(number) for number in range(10)]


def test_offsets_are_found_despite_the_clients_type_decoders(shop, mongod):
    with MongoClient(mongod.uri, type_registry=DISTORTING_REGISTRY) as client:
        app = App(shop.name, client, database=shop.db.name)
        shop.add_insert_handler(app)
        for values in ("ab", "cd"):
            shop.produce(values)
            shop.consume(app, timeout=30)
    assert shop.effects == list("abcd")


def test_lasting_refusal_of_a_commit_is_logged_once(caplog):
    committer = OffsetCommitter()
    for code in (KafkaError.REBALANCE_IN_PROGRESS, *2 * [KafkaError.GROUP_AUTHORIZATION_FAILED]):
        committer.on_commit(KafkaError(code), [TopicPartition("orders", 0, 5)])
    assert caplog.messages == [
        "Kafka refuses the offsets of orders: Broker: Group authorization failed"
    ]
