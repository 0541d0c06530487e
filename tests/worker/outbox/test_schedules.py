"""When the outbox tries again: a blocked topic, a request to Kafka, an after-commit call."""

import random
from unittest.mock import Mock

import pytest
from confluent_kafka import KafkaError, KafkaException

from saferetry._base.steps import run
from saferetry._worker.kafka import clients
from saferetry._worker.kafka.config import KafkaConfig
from saferetry._worker.outbox.calls.queue import CallQueue
from saferetry._worker.outbox.relay.pending import TopicSchedule, TopicState
from saferetry._worker.outbox.relay.producer import TransactionalProducer


def due_names(schedule):
    return [topic.name for group in schedule.due(["blocked", "other"]) for topic in group]


def test_a_blocked_topic_waits_five_seconds_each_time_and_holds_up_no_other(driven_clock):
    schedule = TopicSchedule()
    [[blocked]] = schedule.due(["blocked"])
    for _ in range(3):
        blocked.block()
        driven_clock.advance(4.75)
        assert due_names(schedule) == ["other"]
        driven_clock.advance(0.25)
        assert due_names(schedule) == ["blocked", "other"]


def test_a_topic_is_blocked_since_its_first_failure_after_a_success(driven_clock):
    topic = TopicState("orders")
    assert topic.block() == 0
    driven_clock.advance(12)
    assert topic.block() == 12
    topic.on_success()
    assert topic.block() == 0


def test_a_missing_topic_is_looked_for_often_before_it_counts_as_blocked(driven_clock):
    schedule = TopicSchedule()
    [[topic]] = schedule.due(["blocked"])
    for _ in range(20):
        assert topic.await_creation()
        assert due_names(schedule) == ["other"]
        driven_clock.advance(0.25)
        assert due_names(schedule) == ["blocked", "other"]
    assert not topic.await_creation()


def test_a_topic_shares_no_transaction_after_a_failure_until_it_takes_full_batches():
    def groups():
        return sorted(sorted(topic.name for topic in group) for group in schedule.due("abcd"))

    schedule = TopicSchedule()
    [[failed, refused, _, _]] = schedule.due("abcd")
    failed.on_attempt()
    refused.on_refusal()
    assert groups() == [["a"], ["b"], ["c", "d"]]
    for _ in range(8):
        failed.on_success()
        refused.on_success()
        assert groups() == [["a", "c", "d"], ["b"]]
    refused.on_success()
    assert groups() == [["a", "b", "c", "d"]]


def postponement_ms(attempts):
    """Return how far the queue moves a failed call beyond the server's time."""
    store = Mock()
    run(CallQueue(store, []).postpone({"_id": 1, "attempts": attempts}, "KeyError"))
    _, [stage] = store.collection.update_one.call_args.args
    start, milliseconds = stage["$set"]["due"]["$add"]
    assert start == "$$NOW"
    return milliseconds


@pytest.mark.parametrize(
    ("attempts", "seconds"), [(1, 1), (2, 2), (3, 4), (9, 256), (10, 300), (100_000, 300)]
)
def test_a_failed_call_waits_between_half_and_all_of_a_doubling_delay(
    monkeypatch, attempts, seconds
):
    monkeypatch.setattr(random, "uniform", min)
    assert postponement_ms(attempts) == seconds * 500
    monkeypatch.setattr(random, "uniform", max)
    assert postponement_ms(attempts) == seconds * 1000


@pytest.fixture
def failing_producer(driven_clock, monkeypatch):
    """Return the relay's producer, with a client that uses up its timeout and fails."""

    def build(error, on_wait):
        def fail(timeout):
            driven_clock.advance(timeout)
            raise KafkaException(error)

        class Client(clients.Producer):
            init_transactions = Mock(side_effect=fail)

        monkeypatch.setattr(clients, "Producer", Client)
        monkeypatch.setattr("saferetry._worker.outbox.relay.reader._TIMEOUT", 0.001)
        offline = KafkaConfig("shop", {"bootstrap.servers": ""})
        return TransactionalProducer(offline, "relay", on_wait)

    return build


def test_a_request_is_repeated_for_twenty_seconds_with_room_to_renew_the_lease(
    failing_producer, driven_clock
):
    on_wait = Mock()
    producer = failing_producer(KafkaError(KafkaError._TIMED_OUT), on_wait)
    with pytest.raises(KafkaException):
        producer.fence_predecessors()
    producer.close()
    assert driven_clock.waits == [0.1] * 9
    assert on_wait.call_count == 9


def test_a_request_that_requires_an_abort_is_not_repeated(failing_producer, driven_clock):
    error = KafkaError(KafkaError._TIMED_OUT, txn_requires_abort=True)
    producer = failing_producer(error, Mock())
    with pytest.raises(KafkaException):
        producer.fence_predecessors()
    producer.close()
    assert driven_clock.waits == []
