"""A partition that waits gives its worker back, and a rebalance waits for a running handler."""

import threading
import time
from contextlib import ExitStack, contextmanager

import pymongo
import pytest
from confluent_kafka import Consumer, TopicPartition

from saferetry._engine.transaction.transaction import ServerTransaction
from saferetry._tools.lab.ports import reserve_port
from saferetry._worker.consumer.processing.dead_letters import DeadLetterProducer
from saferetry.errors import SafeRetryError
from tests.support import PATIENCE, eventually, fail_command
from tests.support.group import TIMEOUT, numbers, use_consumer
from tests.worker.consumer.waiting import both_apis, impatient, pauses, troubled_app

__all__ = ["impatient", "pauses"]

pytestmark = pytest.mark.extended


LOCK_TIMEOUT = 24


@pytest.fixture
def shop(open_shop):
    return open_shop(partitions=2)


def check_that_the_other_partition_goes_on(shop, app, calls, end_trouble):
    shop.produce(["troubled"])
    with shop.running(app):
        eventually(lambda: calls)
        shop.produce(range(5), partition=1)
        eventually(lambda: shop.effects == numbers(5))
        assert 0 not in shop.stored_offsets
        end_trouble()
        eventually(lambda: shop.stored_offsets == shop.produced)
    assert shop.effects == [*numbers(5), "troubled"]
    assert shop.all_dead_letters() == []


@contextmanager
def locked_elsewhere(shop):
    shop.db.totals.insert_one({"_id": 1, "n": 0})
    with shop.db.client.start_session() as session, session.start_transaction():
        shop.db.totals.update_one({"_id": 1}, {"$set": {"locked": True}}, session=session)
        yield


def increment(db):
    return db.totals.update_one({"_id": 1}, {"$inc": {"n": 1}})


@both_apis
def test_outage_of_a_second_cluster_pauses_only_its_partition(shop, pauses, api_name):
    is_back = threading.Event()
    with pymongo.MongoClient("127.0.0.1", reserve_port(), serverSelectionTimeoutMS=10) as other:
        app, calls = troubled_app(
            shop, lambda _: is_back.is_set() or other.db.c.find_one(), api_name
        )
        check_that_the_other_partition_goes_on(shop, app, calls, is_back.set)
    assert set(pauses) == {"ServerSelectionTimeoutError"}


@both_apis
def test_locked_document_holds_up_only_its_partition(shop, api_name):
    app, calls = troubled_app(shop, increment, api_name)
    with ExitStack() as lock:
        lock.enter_context(locked_elsewhere(shop))
        check_that_the_other_partition_goes_on(shop, app, calls, lock.close)
    assert shop.db.totals.find_one()["n"] == 1


def test_unavailable_collection_holds_up_only_its_partition(shop, admin):
    app, calls = troubled_app(shop, lambda db: db.other.distinct("n"))
    outage = fail_command(admin, app_name=shop.name, commands=["distinct"], errorCode=LOCK_TIMEOUT)
    with outage as end_outage:
        check_that_the_other_partition_goes_on(shop, app, calls, end_outage)


def test_attempt_that_is_cut_short_does_not_fail_its_message(shop, monkeypatch):
    def give_up_once(self, join=ServerTransaction.join):
        """Yield the worker while the attempt waits for a statement of another thread."""
        if len(calls) == 1:
            self.budget.cancel()
            self.lifecycle.doom(TimeoutError(), retry=False)
        return join(self)

    monkeypatch.setattr(ServerTransaction, "join", give_up_once)
    app, calls = troubled_app(shop, lambda _: None)
    shop.produce(["good"])
    shop.consume(app)
    assert (shop.effects, calls) == (["good"], [0, 0])


def test_unacknowledged_dead_letter_holds_up_only_its_partition(shop, pauses, monkeypatch):
    is_back = threading.Event()

    def send_late(*arguments, send=DeadLetterProducer.send):
        is_back.wait(2 * PATIENCE)
        send(*arguments)

    monkeypatch.setattr(DeadLetterProducer, "send", send_late)
    app, calls = troubled_app(shop, lambda _: 1 / (len(calls) - 1))
    shop.produce(["poison", "next"])
    with shop.running(app):
        eventually(lambda: pauses)
        shop.produce(range(5), partition=1)
        eventually(lambda: shop.effects == numbers(5))
        assert shop.db.saferetry_progress.find_one({"dead": 0})["next"] == 1
        is_back.set()
        eventually(lambda: shop.stored_offsets == shop.produced)
    assert [letter.value() for letter in shop.all_dead_letters()] == [b"poison"]
    assert set(pauses) == {"DeadLetterPendingError"}


def test_slow_handler_keeps_its_replay_while_another_partition_waits(shop, admin, monkeypatch):
    monkeypatch.setattr("saferetry._worker.consumer.processing.execution.PATIENCE", 2.0)

    def work_slowly(db):
        db.other.find_one()
        shop.produce(["waiting"], partition=1)
        time.sleep(2.5)
        db.other.distinct("n")

    app, calls = troubled_app(shop, work_slowly)
    shop.produce(["slow"])
    with fail_command(
        admin, app_name=shop.name, commands=["distinct"], errorCode=LOCK_TIMEOUT, times=1
    ):
        shop.consume(app)
    assert calls == [0]


def test_retries_do_not_count_towards_the_poll_interval(shop):
    app, calls = troubled_app(shop, increment)
    shop.produce(["troubled"])
    with ExitStack() as lock:
        lock.enter_context(locked_elsewhere(shop))
        with shop.running(app, **{"max.poll.interval.ms": 4_000}) as run:
            eventually(
                lambda: run.done() or any((p.seconds_in_flight or 0) > 5 for p in app.partitions())
            )
            lock.close()
            eventually(lambda: run.done() or shop.stored_offsets == shop.produced)
    assert calls == [0]


def reassign_when(monkeypatch, shop, is_due):
    """Make the app lose and regain its partitions once; return the events around the loss."""
    is_revoking, is_revoked = threading.Event(), threading.Event()

    class Reassigned(Consumer):
        def subscribe(self, topics, **callbacks):
            self.callbacks = callbacks
            super().subscribe(topics, **callbacks)

        def poll(self, timeout):
            if is_due() and not is_revoking.is_set():
                is_revoking.set()
                partitions = [TopicPartition(shop.name, number) for number in range(2)]
                self.callbacks["on_revoke"](self, partitions)
                is_revoked.set()
                self.incremental_unassign(partitions)
                self.callbacks["on_assign"](self, partitions)
            return super().poll(timeout)

    use_consumer(monkeypatch, Reassigned)
    return is_revoking, is_revoked


def test_revocation_waits_for_a_running_handler(shop, monkeypatch):
    overtaken = []

    def work_slowly(_db):
        assert is_revoking.wait(PATIENCE)
        overtaken.append(is_revoked.wait(6))

    app, calls = troubled_app(shop, work_slowly, transaction=False)
    is_revoking, is_revoked = reassign_when(monkeypatch, shop, lambda: calls)
    shop.produce(["slow"])
    shop.consume(app)
    assert overtaken == [False]


def test_revocation_leaves_a_running_handler_its_replay(shop, admin, monkeypatch):
    def fail_once_revoked(db):
        assert is_revoking.wait(PATIENCE)
        time.sleep(0.2)
        db.other.distinct("n")

    monkeypatch.setattr("saferetry._worker.consumer.processing.execution.PATIENCE", PATIENCE)
    app, calls = troubled_app(shop, fail_once_revoked)
    is_revoking, _ = reassign_when(monkeypatch, shop, lambda: calls)
    shop.produce(["slow"])
    with fail_command(
        admin, app_name=shop.name, commands=["distinct"], errorCode=LOCK_TIMEOUT, times=1
    ):
        shop.consume(app)
    assert calls == [0]


def test_handler_that_outlasts_a_revocation_is_not_overtaken_and_ends_the_run(shop, monkeypatch):
    monkeypatch.setattr("saferetry._worker.consumer.polling.consumer._REVOKE_SHARE", 0.0)
    release = threading.Event()
    app, calls = troubled_app(shop, lambda _: release.wait(2 * TIMEOUT), transaction=False)
    reassign_when(monkeypatch, shop, lambda: calls)
    shop.produce(["hangs"])
    with (
        pytest.raises(SafeRetryError, match="offset 0 for longer than"),
        shop.running(app, workers=2, **{"max.poll.interval.ms": 7_000}) as run,
    ):
        eventually(lambda: run.done() or len(calls) > 1, TIMEOUT)
    release.set()
    assert calls == [0]


@pytest.mark.apache_kafka
def test_joining_member_does_not_overtake_a_handler_without_a_transaction(shop, protocol):
    is_overtaken = threading.Event()
    first, second = shop.app(), shop.app()
    first_calls = []

    def add(app, message):
        if app is second:
            is_overtaken.set()
        elif message.offset() == 0:
            first_calls.append(message.partition())
            is_overtaken.wait(15)
        value = f"{message.partition()}/{message.offset()}"
        app.client[shop.db.name].effects.insert_one({"value": value})

    for app in (first, second):
        app.topic(shop.name, transaction=False)(lambda message, app=app: add(app, message))
    for partition in range(2):
        shop.produce(range(2), partition)
    with shop.running(first, workers=2, **protocol):
        eventually(lambda: len(first_calls) == 2, TIMEOUT)
        with shop.running(second, **protocol):
            eventually(lambda: shop.stored_offsets == shop.produced, TIMEOUT)
    assert sorted(shop.effects, key=lambda value: value[0]) == ["0/0", "0/1", "1/0", "1/1"]
