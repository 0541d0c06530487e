"""One failed fetch does not end a worker, and one that keeps failing is not silent."""

import time
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
from confluent_kafka import OFFSET_INVALID, KafkaError, Producer

from saferetry._worker.consumer.polling.failed_fetches import FailedFetches
from saferetry.errors import SafeRetryError
from tests.support import PATIENCE, eventually
from tests.support.group import numbers
from tests.worker.consumer.kafka_proxy import KafkaProxy
from tests.worker.consumer.offsets import mock_shop

__all__ = ["mock_shop"]

pytestmark = pytest.mark.extended

MODULE = "saferetry._worker.consumer.polling.failed_fetches"
UNLISTED, LISTED = KafkaError.UNKNOWN, KafkaError.REQUEST_TIMED_OUT
QUICK_FETCHES = {"fetch.wait.max.ms": 10, "fetch.error.backoff.ms": 10}


class Worker:
    """An app that consumes two partitions through a proxy.

    Attributes:
        skipped: The seconds by which the clock of its failed fetches is ahead.
    """

    def __init__(self, shop, proxy, caplog):
        self.shop = shop
        self.proxy = proxy
        self.app = shop.app()
        self.skipped = 0.0
        self._caplog = caplog
        shop.add_insert_handler(self.app)

    @contextmanager
    def running(self):
        settings = {"bootstrap.servers": self.proxy.address, **QUICK_FETCHES}
        with self.shop.running(self.app, **settings) as self._run:
            yield

    def wait_until(self, predicate):
        """Wait for a condition, but raise the worker's error if it ends first."""
        eventually(lambda: predicate() or (self._run.done() and self._run.result()))

    def process(self, values, partition=0):
        self.shop.produce(values, partition)
        end = self.shop.produced[partition]
        self.wait_until(lambda: self.shop.stored_offsets.get(partition) == end)

    def fail_fetches(self, code, *, seconds=0):
        """Fail the first partition's fetches, and return once that has lasted this long."""
        self.proxy.fetch_errors[0] = code
        self._await_failure()
        for _ in range(0, seconds, 8):
            self.skipped += 8
            self._await_failure()

    def answer_fetches(self):
        """End the faults, and wait until the worker has got an answer."""
        self.proxy.fetch_errors.clear()
        answered = self.proxy.answered_fetches[0]
        self.wait_until(lambda: self.proxy.answered_fetches[0] > answered + 5)  # a seek voids some

    def _await_failure(self):
        warning = f"{self.shop.name}/0 will be fetched again"
        before = self._caplog.text.count(warning)
        self.wait_until(lambda: self._caplog.text.count(warning) > before)


@pytest.fixture
def worker(open_shop, monkeypatch, caplog):
    shop = open_shop(partitions=2)
    with KafkaProxy(shop.kafka) as proxy:
        worker = Worker(shop, proxy, caplog)
        clock = SimpleNamespace(monotonic=lambda: time.monotonic() + worker.skipped)
        monkeypatch.setattr(f"{MODULE}.clock", clock)
        monkeypatch.setattr(f"{MODULE}._PAUSE", 0.02)
        monkeypatch.setattr(
            "saferetry._worker.consumer.polling.consumer._FETCH_WARNING_INTERVAL", 0
        )
        yield worker


@pytest.mark.parametrize("name", ["UNKNOWN", "INCONSISTENT_TOPIC_ID"])
def test_a_failed_fetch_neither_loses_nor_repeats_a_message(worker, caplog, name):
    worker.shop.produce(range(10))
    with worker.running():
        worker.process(range(10, 15))
        worker.fail_fetches(getattr(KafkaError, name))
        worker.shop.produce(range(15, 25))
        worker.answer_fetches()
        worker.process(range(25, 30))
    assert worker.shop.effects == numbers(30)
    assert f"will be fetched again after {name} (Fetch from broker" in caplog.text


def test_a_listed_error_that_lasts_makes_the_worker_unready_until_it_passes(worker):
    problem = f"{worker.shop.name}/0 cannot be fetched: REQUEST_TIMED_OUT"
    with worker.running():
        worker.process(["before"])
        worker.fail_fetches(LISTED, seconds=80)
        worker.wait_until(lambda: worker.app.status().problems == (problem,))
        assert worker.app.status().live
        worker.answer_fetches()  # they bring no message
        worker.wait_until(worker.app.status)
        worker.process(["after"])
    assert worker.shop.effects == ["before", "after"]


def test_an_error_that_librdkafka_does_not_report_makes_the_worker_unready(worker, monkeypatch):
    monkeypatch.setattr("saferetry._worker.consumer.polling.consumer._COMMIT_INTERVAL", 0)
    monkeypatch.setattr(f"{MODULE}._GRACE", 0.2)
    with worker.running():
        worker.process(["before"])
        worker.proxy.fetch_errors[0] = KafkaError.KAFKA_STORAGE_ERROR
        worker.wait_until(lambda: "cannot be fetched" in str(worker.app.status().problems))
        (problem,) = worker.app.status().problems
        assert problem.startswith(f"{worker.shop.name}/0 ")
        assert "KAFKA_STORAGE_ERROR" in problem
        worker.answer_fetches()  # they bring no message
        worker.wait_until(worker.app.status)
        worker.process(["after"])
    assert worker.shop.effects == ["before", "after"]


def test_an_unlisted_error_that_lasts_ends_the_worker_while_other_partitions_move(worker, caplog):
    error = rf"failed every fetch of {worker.shop.name}/0 for \d+ s: UNKNOWN \(Fetch from broker"
    with pytest.raises(SafeRetryError, match=error), worker.running():
        worker.process(["before"])
        for number in range(5):
            worker.fail_fetches(UNLISTED, seconds=16)
            worker.process([number], partition=1)
    assert "cannot be fetched: UNKNOWN" in caplog.text
    assert worker.shop.effects[:2] == ["before", "0"]


@pytest.mark.parametrize("is_idle", [False, True], ids=["working", "idle"])
def test_errors_between_answered_fetches_do_not_add_up(worker, caplog, is_idle):
    with worker.running():
        worker.process(["first"])
        for number in range(9):
            worker.fail_fetches(UNLISTED)
            worker.answer_fetches()
            if not is_idle:
                worker.process([number])
            worker.skipped += 8
        worker.process(["last"])
    assert "cannot be fetched" not in caplog.text


def test_a_broker_that_fails_fetches_is_not_asked_for_the_lag_too(worker, monkeypatch):
    monkeypatch.setattr("saferetry._worker.consumer.polling.consumer._LAG_INTERVAL", 0)
    monkeypatch.setattr("saferetry._worker.consumer.polling.consumer._COMMIT_INTERVAL", 0)
    monkeypatch.setattr(f"{MODULE}._PAUSE", 0.3)
    with worker.running():
        worker.process(["before"])
        worker.fail_fetches(LISTED)
        lookups = worker.proxy.offset_lookups
        worker.fail_fetches(LISTED, seconds=16)
        assert worker.proxy.offset_lookups == lookups


def test_a_missing_permission_ends_the_worker_at_once(worker):
    worker.proxy.fetch_errors[0] = KafkaError.TOPIC_AUTHORIZATION_FAILED
    error = "permanent error .* TOPIC_AUTHORIZATION_FAILED"
    with pytest.raises(SafeRetryError, match=error), worker.running():
        worker.process(["never"])


def test_a_refused_join_is_not_taken_for_a_failed_fetch(worker):
    worker.proxy.join_error = KafkaError.GROUP_AUTHORIZATION_FAILED
    error = "permanent error .* GROUP_AUTHORIZATION_FAILED"
    with pytest.raises(SafeRetryError, match=error), worker.running():
        worker.process(["never"])


def test_a_message_that_librdkafka_would_skip_ends_the_worker(worker):
    worker.proxy.garbles_records = True
    with pytest.raises(SafeRetryError, match="permanent error .*MagicByte"), worker.running():
        worker.process(["garbled"])
    assert not worker.shop.stored_offsets


def test_a_batch_that_is_damaged_on_its_way_is_fetched_again(worker, caplog):
    with worker.running():
        worker.process(["1004"])
        worker.proxy.damages_records = True
        worker.shop.produce(["1005"])
        worker.wait_until(lambda: "after _BAD_MSG" in caplog.text or worker.shop.effects[1:])
        worker.proxy.damages_records = False
        worker.process(["1006"])
    assert worker.shop.effects == ["1004", "1005", "1006"]


@pytest.mark.slow  # starts and stops many consumers
def test_transactions_on_librdkafkas_mock_cluster_are_read_without_the_check(mock_shop):
    """Its transaction markers have no checksum."""
    producer = Producer({"bootstrap.servers": mock_shop.kafka.address, "transactional.id": "shop"})
    producer.init_transactions(PATIENCE)
    for value in (b"first", b"second"):
        producer.begin_transaction()
        producer.produce(mock_shop.name, value, partition=0)
        producer.commit_transaction(PATIENCE)
    app = mock_shop.app()
    mock_shop.add_insert_handler(app)
    with mock_shop.running(app, **{"check.crcs": False}):
        eventually(lambda: mock_shop.effects[-2:] == ["first", "second"])


def fail_for(seconds, code, failures, clock):
    for _ in range(seconds):
        clock.advance(1)
        failures.add(KafkaError(code))


def test_the_limits_are_15_and_60_seconds(driven_clock):
    failures = FailedFetches()
    states = []
    for seconds in (14, 3, 42, 3):
        fail_for(seconds, UNLISTED, failures, driven_clock)
        states.append((failures.is_lasting, failures.is_hopeless))
    assert states == [(False, False), (True, False), (True, False), (True, True)]


def test_one_unlisted_error_after_many_listed_ones_ends_nothing(driven_clock):
    failures = FailedFetches()
    fail_for(100, LISTED, failures, driven_clock)
    fail_for(1, UNLISTED, failures, driven_clock)
    assert (failures.is_lasting, failures.is_hopeless) == (True, False)


def test_the_time_in_which_a_partition_does_not_fetch_is_no_failure(driven_clock):
    failures = FailedFetches()
    fail_for(20, UNLISTED, failures, driven_clock)
    driven_clock.advance(100)
    assert not failures.is_lasting
    fail_for(1, UNLISTED, failures, driven_clock)
    assert (failures.is_lasting, failures.is_hopeless) == (False, False)


@pytest.mark.parametrize(
    ("ends", "is_fetching", "is_lasting"),
    [
        pytest.param([-1] * 17, True, True, id="every fetch fails"),
        pytest.param([-1] * 14, True, False, id="not yet"),
        pytest.param(([-1] * 10 + [7]) * 5 + [-1], True, False, id="brief errors"),
        pytest.param([-1] * 17, False, False, id="suspended after an error"),
        pytest.param([OFFSET_INVALID] * 17, True, False, id="no answer yet"),
    ],
)
def test_unreported_errors_count_after_15_seconds(driven_clock, ends, is_fetching, is_lasting):
    failures = FailedFetches()
    for end in ends:
        driven_clock.advance(1)
        failures.note_end_of_log(end, is_fetching=is_fetching)
    assert failures.is_lasting == is_lasting


@pytest.mark.parametrize("end", [-1, 7], ids=["broker's error", "damaged batch"])
def test_the_end_of_the_log_does_not_interrupt_reported_errors(driven_clock, end):
    failures = FailedFetches()
    for _ in range(62):
        failures.note_end_of_log(end, is_fetching=True)
        fail_for(1, UNLISTED, failures, driven_clock)
    assert (failures.is_hopeless, failures.cause) == (True, "UNKNOWN")


def test_a_failed_fetch_is_repeated_only_after_a_pause(driven_clock):
    failures = FailedFetches()
    fail_for(1, UNLISTED, failures, driven_clock)
    assert failures.is_pausing
    driven_clock.advance(2)
    assert not failures.is_pausing
