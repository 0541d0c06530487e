"""Progress is kept beside the data: what happens to the one happens to the other."""

from __future__ import annotations

import logging
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import pytest
from bson import decode, encode
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient

from saferetry._kafka.partition import Partition
from saferetry.errors import SafeRetryError
from tests.kafka.shop import Shop
from tests.support import eventually


def backup(shop: Shop) -> dict[str, list[Any]]:
    """Return all documents of the shop's database."""
    return {name: list(shop.db[name].find()) for name in shop.db.list_collection_names()}


def restore(shop: Shop, kept: dict[str, list[Any]]) -> None:
    """Put the database back as it was."""

    def put_back(session: Any) -> None:
        for name in ("effects", "saferetry_progress"):
            shop.db[name].delete_many({}, session=session)
            shop.db[name].insert_many(kept[name], session=session)

    with shop.db.client.start_session() as session:
        session.with_transaction(put_back)


@pytest.mark.parametrize(
    ("together", "waiting"), [(1, 1_000), (20, 1_000), (1, 10)]
)  # more are paused at the broker
def test_a_backup_restored_while_a_consumer_runs_has_its_lost_effects_made_again(
    shop: Shop,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    together: int,
    waiting: int,
) -> None:
    monkeypatch.setattr("saferetry._kafka.partition._MOST", waiting)
    app = shop.app()
    shop.adding(app, together=together)
    shop.produce(range(100))
    shop.consume(app)
    kept = backup(shop)
    shop.produce(range(100, 300))
    with shop.running(app), caplog.at_level(logging.WARNING, "saferetry"):
        eventually(lambda: shop.progress[0] > 150, 30)
        restore(shop, kept)
        shop.produce(range(300, 350))
        eventually(lambda: shop.progress == shop.produced, 30)
    assert shop.effects == [str(number) for number in range(350)]
    assert "went back" in caplog.text


def test_a_worker_that_comes_late_leaves_alone_what_has_to_go_back() -> None:
    given: list[Any] = [SimpleNamespace(together=1), SimpleNamespace(next=5), None, None, None]
    partition = Partition(*given)
    partition.messages.append("one that is not the next any more")
    partition.back_to = 3  # by another worker, since this one has looked
    partition.work()


def test_progress_that_vanishes_while_a_consumer_runs_stops_it(shop: Shop) -> None:
    app = shop.app()
    shop.adding(app)
    shop.produce(range(10))
    with pytest.raises(SafeRetryError, match="replay"), shop.running(app) as run:
        eventually(lambda: shop.progress == shop.produced)
        shop.db.saferetry_progress.drop()
        shop.produce(["new"])
        eventually(run.done)
    assert shop.effects == [str(number) for number in range(10)]


def test_messages_for_which_nothing_is_written_are_not_seen_again_after_a_clean_restart(
    shop: Shop,
) -> None:
    seen = []
    app = shop.app()

    @app.topic(shop.name)
    def mail(message: Any) -> None:
        seen.append(message.offset())
        if message.offset() % 3 == 0:
            app.client[shop.db.name].effects.insert_one({"value": message.value().decode()})

    shop.produce(range(50))
    with shop.running(app):
        eventually(lambda: len(seen) >= 20)
    shop.consume(app)
    assert seen == list(range(50))
    assert shop.effects == [str(number) for number in range(0, 50, 3)]


def test_a_rival_that_did_only_the_first_message_of_a_group_takes_none_of_the_others(
    shop: Shop,
) -> None:
    shop.produce(range(10))
    app, rivals = shop.app(), iter([shop.db])

    def do_the_first_message(database: Any) -> None:
        with database.client.start_session() as session, session.start_transaction():
            database.by_rival.insert_one({"value": "0"}, session=session)
            database.saferetry_progress.update_one(
                {"next": 0}, {"$set": {"next": 1}}, session=session
            )

    @app.topic(shop.name, together=10)
    def add(message: Any) -> None:
        app.client[shop.db.name].effects.insert_one({"value": message.value().decode()})
        for database in rivals:
            with ThreadPoolExecutor(1) as pool:
                pool.submit(do_the_first_message, database).result()

    shop.consume(app)
    assert shop.effects == [str(number) for number in range(1, 10)]


def test_a_rival_that_has_done_all_messages_meanwhile_leaves_none_to_a_consumer_that_does_not_know(
    shop: Shop,
) -> None:
    shop.produce(range(10))
    app = shop.app()

    @app.topic(shop.name, together=10)
    def add(message: Any) -> None:
        with ThreadPoolExecutor(
            1
        ) as pool:  # before the transaction's first statement: no conflict warns the consumer
            pool.submit(
                shop.db.saferetry_progress.update_one, {"next": 0}, {"$set": {"next": 10}}
            ).result()
        app.client[shop.db.name].effects.insert_one({"value": message.value().decode()})

    shop.consume(app)
    assert shop.effects == []


def test_what_is_kept_does_not_grow_with_the_messages(shop: Shop) -> None:
    app = shop.app()
    shop.adding(app, together=100)
    shop.produce(range(10))
    shop.consume(app)
    few = [encode(each) for each in shop.db.saferetry_progress.find()]
    shop.produce(range(300))
    shop.consume(app)
    many = [encode(each) for each in shop.db.saferetry_progress.find()]
    assert [len(each) for each in few] == [len(each) for each in many]
    assert decode(many[0])["next"] == 310
    assert shop.db.saferetry_records.count_documents({}) == 0


def test_a_topic_made_anew_begins_at_its_first_message(shop: Shop) -> None:
    app = shop.app()
    shop.adding(app)
    shop.produce(range(10))
    shop.consume(app)
    admin = AdminClient({"bootstrap.servers": shop.kafka.address, "log_level": 0})
    admin.delete_topics([shop.name])[shop.name].result(10)
    shop.kafka.create_topic(shop.name)
    shop.produce(range(10, 15))
    with shop.running(app):
        eventually(lambda: len(shop.effects) == 15)
    assert shop.effects == [str(number) for number in range(15)]


def test_gaps_between_offsets_are_no_lost_messages(shop: Shop) -> None:
    producer = Producer(
        {"bootstrap.servers": shop.kafka.address, "transactional.id": shop.name, "log_level": 0}
    )
    producer.init_transactions(10)
    for number in range(10):
        producer.begin_transaction()
        producer.produce(shop.name, str(number).encode(), partition=0)
        producer.commit_transaction(10)  # leaves a mark of its own in the log
    app = shop.app()
    shop.adding(app, together=3)
    with shop.running(app):
        eventually(lambda: shop.progress == {0: 19})
    assert shop.effects == [str(number) for number in range(10)]
