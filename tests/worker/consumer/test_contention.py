"""Workers whose messages write the same document."""

import threading
from contextlib import ExitStack, contextmanager

import pytest
from confluent_kafka import Consumer, TopicPartition

from saferetry._engine.transaction.queues import QUEUES
from tests.support import PATIENCE, eventually
from tests.support.group import use_consumer


@pytest.fixture
def shop(open_shop, monkeypatch):
    """Two partitions with one message each. Giving one up waits until its worker has ended."""
    monkeypatch.setattr("saferetry._worker.consumer.polling.consumer._REVOKE_TIMEOUT", 3_600)
    shop = open_shop(partitions=2)
    shop.produce(["a"], partition=0)
    shop.produce(["b"], partition=1)
    shop.db.totals.insert_one({"_id": 1, "n": 0})
    return shop


@pytest.fixture
def app(shop):
    app = shop.app(handler_retry_ms=600_000)

    @app.topic(shop.name)
    def count(message):
        app.client[shop.db.name].totals.update_one({"_id": 1}, {"$inc": {"n": 1}})

    return app


@contextmanager
def locked_elsewhere(shop):
    with shop.db.client.start_session() as session, session.start_transaction():
        shop.db.totals.update_one({"_id": 1}, {"$set": {"locked": True}}, session=session)
        yield


def write_conflicts(shop):
    return shop.db.command("serverStatus")["metrics"]["commands"]["update"]["failed"]


def is_a_worker_waiting():
    return any(queue.waiting for queue in QUEUES.by_document.copy().values())


def test_workers_that_wait_for_a_document_finish_during_the_shutdown(shop, app):
    with ExitStack() as lock:
        lock.enter_context(locked_elsewhere(shop))
        with shop.running(app, workers=2, shutdown_timeout=3_600):
            eventually(is_a_worker_waiting)
            app.stop()
            # The call whose turn it is has been refused again, well after the stop.
            conflicts = write_conflicts(shop)
            eventually(lambda: write_conflicts(shop) > conflicts + 2)
            lock.close()
    assert shop.stored_offsets == shop.produced
    assert shop.db.totals.find_one()["n"] == 2


def test_the_shutdown_timeout_ends_the_workers_wait_for_a_document(shop, app, caplog):
    with locked_elsewhere(shop):
        with shop.running(app, workers=2, shutdown_timeout=0.2):
            eventually(is_a_worker_waiting)
        eventually(lambda: not QUEUES.by_document)
        assert shop.db.totals.find_one()["n"] == 0
    assert f"count at {shop.name}/0 offset 0; " in caplog.text
    assert f"count at {shop.name}/1 offset 0" in caplog.text
    shop.consume(app)
    assert shop.db.totals.find_one()["n"] == 2


def test_revocation_ends_the_workers_wait_for_a_document(shop, app, monkeypatch):
    is_reassigned = threading.Event()
    left_in_queues = []

    class Reassigned(Consumer):
        """Loses and regains its partitions once a worker waits for its turn."""

        def subscribe(self, topics, **callbacks):
            self.callbacks = callbacks
            super().subscribe(topics, **callbacks)

        def poll(self, timeout):
            if is_a_worker_waiting() and not is_reassigned.is_set():
                partitions = [TopicPartition(shop.name, number) for number in range(2)]
                self.callbacks["on_revoke"](self, partitions)
                left_in_queues.extend(QUEUES.by_document)
                self.incremental_unassign(partitions)
                self.callbacks["on_assign"](self, partitions)
                is_reassigned.set()
            return super().poll(timeout)

    use_consumer(monkeypatch, Reassigned)
    with ExitStack() as lock:
        lock.enter_context(locked_elsewhere(shop))
        with shop.running(app, workers=2) as run:
            assert is_reassigned.wait(PATIENCE)
            assert (left_in_queues, shop.stored_offsets) == ([], {})
            lock.close()
            eventually(lambda: run.done() or shop.stored_offsets == shop.produced)
    assert shop.db.totals.find_one()["n"] == 2
