"""Dead letters that are large, old, unacknowledged or still pending at a restart."""

from __future__ import annotations

import random
import time
from itertools import chain, repeat
from unittest import mock

import pytest
from confluent_kafka import KafkaError, KafkaException, Message, TopicPartition

from saferetry._base.steps import run as run_steps
from saferetry._worker.consumer.offsets.streak import FailureStreak
from saferetry._worker.consumer.processing.dead_letters import DeadLetterProducer, letter_headers
from saferetry._worker.consumer.processing.redrive_record import RedriveRecords
from saferetry._worker.kafka import clients
from saferetry._worker.kafka.config import KafkaConfig
from saferetry.errors import ConnectionFailure, SafeRetryError
from tests.support.clock import shorten_backoff
from tests.tools.cli.shop_commands import store_offset
from tests.worker.consumer.dead_letters import (
    fail_all,
    produce,
    use_dead_letter_topic,
)


def leave_pending_letter(shop):
    shop.produce(["x" * 2_000])
    with pytest.raises(SafeRetryError, match="rejected it"):
        fail_all(shop, **{"message.max.bytes": 1_000})


def stage_pending_letter(shop):
    """Store what a crash leaves behind before the first of two messages has got its letter."""
    shop.produce(["failed", "next"])
    run_steps(store_offset(shop, 0).advance(1, pending_dead_letter=0))


@pytest.mark.apache_kafka
def test_messages_that_only_just_fitted_are_dead_lettered(shop):
    produce(shop, random.randbytes(999_950))
    produce(shop, b"x" * 3_000_000, compression="zstd")
    fail_all(shop)
    assert [len(letter) for letter in shop.dead_letters(2, 60)] == [999_950, 3_000_000]


def test_timestamp_is_kept_without_exposing_the_letter_to_retention(shop):
    now = int(time.time() * 1000)
    timestamps = [now - 60_000, now - 6 * 86_400_000]
    for timestamp in timestamps:
        produce(shop, b"poison", timestamp=timestamp)
    fail_all(shop)
    recent, old = letters = shop.dead_letters(2, 60)
    assert recent.timestamp()[1] == timestamps[0]
    assert old.timestamp()[1] >= now
    assert [int(dict(each.headers())["saferetry-timestamp"]) for each in letters] == timestamps


@pytest.mark.apache_kafka
def test_letter_reaches_a_topic_that_rejects_its_timestamp(shop):
    use_dead_letter_topic(shop, {"message.timestamp.before.max.ms": "300000"})
    produce(shop, b"poison", timestamp=int(time.time() * 1000) - 600_000)
    fail_all(shop)
    assert shop.dead_letters(1, 60)


@pytest.mark.apache_kafka
@pytest.mark.parametrize("name", ["acks", "request.required.acks"])
def test_rejected_letter_is_noticed_despite_acks_0(shop, name):
    use_dead_letter_topic(shop, {"max.message.bytes": "100"})
    shop.produce(["poison"])
    with pytest.raises(SafeRetryError, match="rejected it"):
        fail_all(shop, **{name: 0})


@pytest.mark.parametrize("is_fixed", [True, False])
def test_pending_letter_is_handled_after_a_change_to_on_failure(shop, is_fixed):
    leave_pending_letter(shop)
    shop.produce(["next"])
    app = shop.app()
    effects = app.client[shop.db.name].effects

    def record(failure):
        effects.insert_one({"value": type(failure.exception).__name__})

    @app.topic(shop.name, on_failure=record)
    def add(message):
        effects.insert_one({"value": message.offset()})
        if message.offset() == 0 and not is_fixed:
            raise KeyError

    shop.consume(app)
    assert shop.effects == [0 if is_fixed else "KeyError", 1]


@pytest.mark.parametrize("error", [TimeoutError, ConnectionFailure])
def test_pending_letter_without_a_topic_waits_out_retry_on_and_outages(shop, monkeypatch, error):
    shorten_backoff(monkeypatch, 0.0, "PARTITION")
    stage_pending_letter(shop)
    app = shop.app()
    monkeypatch.setattr(
        "saferetry._worker.consumer.processing.execution.PATIENCE", -1
    )  # no quick rerun
    errors = [error("down")]

    @app.topic(shop.name, retry_on=TimeoutError)
    def add(message):
        if errors:
            raise errors.pop()
        app.client[shop.db.name].effects.insert_one({"value": message.value().decode()})

    shop.consume(app)
    assert shop.effects == ["failed", "next"]


def test_pending_letter_that_fails_again_with_nowhere_to_go_stays_pending(shop):
    stage_pending_letter(shop)
    app = shop.app()
    app.topic(shop.name)(lambda message: message.offset() or int(message.value()))
    with pytest.raises(ValueError, match="failed"):
        shop.consume(app)
    assert shop.db.saferetry_progress.find_one({"next": 1, "dead": 0})


def test_pending_letter_that_has_been_dealt_with_is_not_given_to_the_handler(shop):
    stage_pending_letter(shop)
    records = RedriveRecords(shop.db.client, shop.db.name, shop.name)
    run_steps(records.discard([records.of(shop.read(shop.name, 1)[0])]))
    app = shop.app()
    shop.add_insert_handler(app)
    shop.consume(app)
    assert shop.effects == ["next"]


@pytest.mark.apache_kafka
def test_pending_letter_that_retention_has_deleted_is_reported(shop, caplog):
    leave_pending_letter(shop)
    shop.produce(["next"])
    for deletion in shop.kafka.admin.delete_records([TopicPartition(shop.name, 0, 1)]).values():
        deletion.result(60)
    app = shop.app()
    shop.add_insert_handler(app, dead_letters=shop.dead)
    shop.consume(app)
    assert shop.effects == ["next"]
    assert caplog.text.count(f"{shop.name}/0 offset 0 failed, and retention") == 1


def test_failure_is_logged_with_position_and_frames_but_no_data(shop, caplog):
    shop.produce(["secret"])
    app = shop.app()

    @app.topic(shop.name, dead_letters=shop.dead)
    def add(message):
        try:
            int(message.value())
        except ValueError as exc:
            raise KeyError(message.value()) from exc

    shop.consume(app)
    assert f"{shop.name}/0 offset 0: KeyError" in caplog.text
    assert "caused by ValueError" in caplog.text
    assert "int(message.value())" in caplog.text
    assert "secret" not in caplog.text


def test_healthy_consumer_does_not_end_the_streak_of_a_broken_one(admin, database_name):
    def start_consumer():
        return FailureStreak(admin[database_name].saferetry_progress, "app", "topic")

    broken = start_consumer()
    for failures in (1, 2, 3):
        healthy = start_consumer()
        run_steps(healthy.reset())
        assert run_steps(broken.count(0, failures, 10)) == failures

    run_steps(healthy.reset())
    assert run_steps(start_consumer().count(0, 4, 10)) == 2
    run_steps(broken.reset())
    assert run_steps(broken.count(0, 5, 10)) == 1


def test_letter_without_a_key_reaches_a_topic_that_now_has_fewer_partitions(shop):
    producer = DeadLetterProducer(KafkaConfig(shop.name, shop.kafka.address))
    producer._partition_counts[shop.dead] = 3  # from before the topic was recreated
    message = Message(shop.name, 2, 0, value=b"poison")
    assert producer.send(shop.dead, message, KeyError()) == f"{shop.dead}/0/0"


def test_lookup_of_the_partitions_outlasts_an_outage_but_not_a_refusal(shop, monkeypatch):
    shorten_backoff(monkeypatch, 0.0, "OFFSET_LOOKUP")
    config = KafkaConfig(shop.name, shop.kafka.address)
    client = mock.Mock(wraps=clients.dead_letter_producer(config))
    refusal, outage = (
        KafkaException(KafkaError(code))
        for code in (KafkaError.TOPIC_AUTHORIZATION_FAILED, KafkaError._TRANSPORT)
    )
    client.list_topics.side_effect = chain([refusal, outage], repeat(mock.DEFAULT))
    monkeypatch.setattr(clients, "dead_letter_producer", lambda _config: client)
    producer = DeadLetterProducer(config)
    message = Message(shop.name, 0, 0, value=b"poison")
    with pytest.raises(SafeRetryError, match=r"rejected it \(TOPIC_AUTHORIZATION_FAILED\)"):
        producer.send(shop.dead, message, KeyError())
    assert producer.send(shop.dead, message, KeyError()) == f"{shop.dead}/0/0"


def test_header_name_that_is_not_utf_8_costs_the_headers_but_not_the_letter(caplog):
    message = mock.Mock(wraps=Message("orders", 0, 7, value=b"poison"))
    message.headers.side_effect = b"\xff".decode  # the Python client cannot produce such a name
    headers = letter_headers("shop", message, KeyError())
    assert headers[0] == ("saferetry-origin", b"orders/0/7")
    assert "orders/0 offset 7: the headers are dropped" in caplog.text
