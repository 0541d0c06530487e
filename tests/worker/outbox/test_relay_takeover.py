"""Wherever a relay stalls or fails, each message arrives once."""

import threading
from contextlib import contextmanager

import pytest
from confluent_kafka import ConsumerGroupTopicPartitions

from saferetry._worker.kafka import clients
from saferetry._worker.outbox.relay.lease import Lease
from saferetry._worker.outbox.relay.pending import PendingMessages
from saferetry._worker.outbox.relay.producer import TransactionalProducer
from tests.support import eventually, fail_command
from tests.support.clock import shorten_backoff
from tests.support.topic_reader import read_to_end
from tests.worker.outbox.publisher import TIMEOUT, Publisher

pytestmark = [pytest.mark.apache_kafka, pytest.mark.timeout(300)]


class PatchableProducer(clients.Producer):
    """The methods of an extension type cannot be replaced, but those of a subclass can."""


@pytest.fixture
def publisher(shop, monkeypatch):
    monkeypatch.setattr(clients, "Producer", PatchableProducer)
    shorten_backoff(monkeypatch, 0.1, "RELAY")
    monkeypatch.setattr("saferetry._worker.outbox.relay.loop._STANDBY_POLL_INTERVAL", 0.1)
    return Publisher(shop)


@pytest.fixture
def stalled_relay(publisher, monkeypatch):
    """Runs a relay that stalls before a method. After the block it wakes, and sends "z"."""

    @contextmanager
    def stall(owner, method):
        original = getattr(owner, method)
        stalled = threading.Event()
        woken = threading.Event()

        def stall_once(*args, **kwargs):
            if not stalled.is_set():
                stalled.set()
                woken.wait()
            return original(*args, **kwargs)

        monkeypatch.setattr(owner, method, stall_once)
        with publisher.relay():
            try:
                assert stalled.wait(TIMEOUT)
                publisher.expire_lease()
                yield
            finally:
                woken.set()
            publisher.publish("z")
            publisher.wait_until_sent()

    return stall


@pytest.mark.parametrize(
    ("owner", "method"),
    [
        (Lease, "record"),
        (PatchableProducer, "begin_transaction"),
        (PatchableProducer, "send_offsets_to_transaction"),
        (PatchableProducer, "commit_transaction"),
        (PendingMessages, "delete"),
    ],
)
def test_a_zombie_repeats_nothing_that_its_successor_has_sent(
    publisher, stalled_relay, owner, method
):
    publisher.publish("ab")
    with stalled_relay(owner, method):
        publisher.publish("c")
        with publisher.relay():
            publisher.wait_until_sent()
    assert publisher.received() == list("abcz")


def test_a_lone_relay_starts_over_if_its_receipt_hangs(publisher, stalled_relay):
    publisher.publish("ab")
    with stalled_relay(PatchableProducer, "send_offsets_to_transaction"):
        publisher.wait_until_sent()
    assert publisher.received() == list("abz")


def test_a_zombie_that_fences_its_successor_cannot_send(publisher, stalled_relay, monkeypatch):
    def crash(*_args):
        has_committed.set()
        raise ConnectionError

    has_committed = threading.Event()
    monkeypatch.setattr(Lease, "needs_renewal", False)  # a renewal would warn the zombie
    publisher.publish("ab")
    with stalled_relay(TransactionalProducer, "fence_predecessors"), monkeypatch.context() as patch:
        patch.setattr(PendingMessages, "delete", crash)
        with publisher.relay():
            assert has_committed.wait(TIMEOUT)
    assert publisher.received() == list("abz")


def test_the_receipt_of_an_earlier_batch_does_not_count(publisher, stalled_relay):
    publisher.publish("a")
    with publisher.relay():
        publisher.wait_until_sent()
    publisher.publish("b")
    with stalled_relay(PatchableProducer, "commit_transaction"), publisher.relay():
        publisher.wait_until_sent()
    assert publisher.received() == list("abz")


def test_without_its_receipt_one_batch_is_repeated_with_its_ids(shop, publisher, stalled_relay):
    publisher.publish("a")
    with stalled_relay(PendingMessages, "delete"):
        group = publisher.leases.find_one()["kafka_id"]
        request = [ConsumerGroupTopicPartitions(group)]
        admin = shop.kafka.admin
        # The receipt becomes visible a moment after the commit.
        eventually(
            lambda: admin.list_consumer_group_offsets(request)[group].result().topic_partitions,
            TIMEOUT,
        )
        admin.delete_consumer_groups([group])[group].result(TIMEOUT)
        with publisher.relay():
            publisher.wait_until_sent()
    first, repeated, _ = read_to_end(shop.kafka, shop.name)
    assert first.headers() == repeated.headers()


def test_a_lost_delete_is_made_up_for(shop, publisher, admin):
    publisher.publish("ab")
    with (
        fail_command(admin, app_name=shop.name, commands=["delete"], times=2, closeConnection=True),
        publisher.relay(),
    ):
        publisher.wait_until_sent()
    assert publisher.received() == list("ab")


def test_a_relay_that_stops_releases_its_lease(publisher, monkeypatch):
    monkeypatch.setattr("saferetry._worker.outbox.relay.lease._DURATION_MS", 3_600_000)
    monkeypatch.setattr("saferetry._worker.outbox.relay.loop._RELEASE_TIMEOUT", TIMEOUT)
    for value in "ab":
        publisher.publish(value)
        with publisher.relay():
            publisher.wait_until_sent()
    assert publisher.received() == list("ab")
