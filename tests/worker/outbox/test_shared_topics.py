"""Another transactional producer in the relay's topics costs it little, and is named in the log."""

import itertools
from types import SimpleNamespace

import pytest

import saferetry
from saferetry import App
from saferetry._base import clock
from saferetry._worker.outbox.relay.proof import Proof
from tests.support import eventually
from tests.support.commands import CommandLog
from tests.worker.outbox.publisher import TIMEOUT, Publisher, open_transaction

pytestmark = [pytest.mark.apache_kafka, pytest.mark.timeout(300)]

KEYS = "da"  # for the partitions 0 and 1


@pytest.fixture
def held_in_four_partitions(open_shop):
    """A publisher whose relay has left a held message in each partition of two topics.

    All of them have become stable since.
    """
    shop = open_shop(partitions=2)
    publisher = Publisher(shop)
    topics = [shop.name, f"{shop.name}.other"]
    shop.kafka.create_topic(topics[1], 2)
    with open_transaction(shop.kafka, shop.name, list(itertools.product(topics, range(2)))):
        for topic, key in itertools.product(topics, KEYS):
            publisher.publish(key, topic, key=key)
        with publisher.relay(shutdown_timeout=6):
            publisher.wait_until_held(4)
    for topic in topics:
        assert sorted(publisher.received(topic)) == sorted(KEYS)
    return publisher, topics


@pytest.mark.parametrize(
    ("is_doubted", "limit", "deletes"), [(False, 5_000, 1), (True, 5_000, 1), (False, 2, 2)]
)
def test_the_held_messages_of_all_partitions_share_a_bounded_delete(
    held_in_four_partitions, mongod, monkeypatch, is_doubted, limit, deletes
):
    publisher, topics = held_in_four_partitions
    monkeypatch.setattr("saferetry._worker.outbox.relay.proof._MAX_DELETED", limit, raising=False)
    monkeypatch.setattr("saferetry._worker.outbox.relay.reader._TIMEOUT", TIMEOUT)
    if is_doubted:
        publisher.leases.update_one({}, {"$set": {"batch.doubted": topics}})
    log, shop = CommandLog(), publisher.shop
    with (
        saferetry.MongoClient(mongod.uri, event_listeners=[log]) as client,
        publisher.relay(App(shop.name, client, database=shop.db.name)),
    ):
        publisher.wait_until_held(0)
    assert log.sends("delete") == deletes
    for topic in topics:
        assert sorted(publisher.received(topic)) == sorted(KEYS)


def test_the_lease_is_renewed_between_the_pieces_of_a_long_delete(
    held_in_four_partitions, mongod, monkeypatch
):
    publisher, _ = held_in_four_partitions
    monkeypatch.setattr("saferetry._worker.outbox.relay.proof._MAX_DELETED", 1)
    monkeypatch.setattr("saferetry._worker.outbox.relay.lease._RENEWAL_INTERVAL", 0)
    monkeypatch.setattr("saferetry._worker.outbox.relay.reader._TIMEOUT", TIMEOUT)
    log, shop = CommandLog(), publisher.shop
    with (
        saferetry.MongoClient(mongod.uri, event_listeners=[log]) as client,
        publisher.relay(App(shop.name, client, database=shop.db.name)),
    ):
        publisher.wait_until_held(0)
    names = [next(iter(command)) for command in log.commands()]
    writes = [name for name in names if name in ("update", "delete")]
    assert writes.count("delete") == 4
    assert ("delete", "delete") not in itertools.pairwise(writes)


def test_an_open_transaction_is_named_and_nothing_is_resent_while_messages_keep_coming(
    shop, monkeypatch, caplog
):
    def finish_ten_minutes_later(*args, **options):
        minutes.append(10)
        finish(*args, **options)

    minutes, finish = [], Proof.finish
    proofs_clock = SimpleNamespace(monotonic=lambda: 60 * sum(minutes), sleep=clock.sleep)
    monkeypatch.setattr("saferetry._worker.outbox.relay.proof.clock", proofs_clock)
    monkeypatch.setattr("saferetry._worker.outbox.relay.proof._SWEEP_INTERVAL", 0)
    monkeypatch.setattr("saferetry._worker.outbox.relay.proof._UNANSWERED_INTERVAL", 0)
    monkeypatch.setattr("saferetry._worker.outbox.relay.reader._TIMEOUT", TIMEOUT)
    monkeypatch.setattr(Proof, "finish", finish_ten_minutes_later)
    publisher = Publisher(shop)
    with publisher.relay():
        with open_transaction(shop.kafka, shop.name):
            for count, value in enumerate("abcd", 1):
                publisher.publish(value)
                publisher.wait_until_held(count)
            assert f"{shop.name}/0, which has an open transaction" in caplog.text
        publisher.wait_until_sent()
    assert publisher.received() == list("abcd")


def test_a_transaction_in_several_partitions_causes_one_warning(open_shop, monkeypatch, caplog):
    def wait_for_sweeps():
        looks.clear()
        eventually(lambda: len(looks) > 2 * len(KEYS))

    def note_look(*args):
        looks.append(args)
        return lacks_marker(*args)

    looks, lacks_marker = [], Proof._lacks_marker
    proofs_clock = SimpleNamespace(monotonic=lambda: 0, sleep=clock.sleep)
    monkeypatch.setattr("saferetry._worker.outbox.relay.proof.clock", proofs_clock)
    monkeypatch.setattr("saferetry._worker.outbox.relay.proof._SWEEP_INTERVAL", 0)
    monkeypatch.setattr("saferetry._worker.outbox.relay.proof._UNANSWERED_INTERVAL", 0)
    monkeypatch.setattr("saferetry._worker.outbox.relay.reader._TIMEOUT", TIMEOUT)
    monkeypatch.setattr(Proof, "_lacks_marker", note_look)
    shop = open_shop(partitions=2)
    publisher = Publisher(shop)
    partitions = [(shop.name, 0), (shop.name, 1)]
    with publisher.relay(), open_transaction(shop.kafka, shop.name, partitions):
        for key in KEYS:
            publisher.publish(key, key=key)
        publisher.wait_until_held(2)
        wait_for_sweeps()
        proofs_clock.monotonic = lambda: 40
        wait_for_sweeps()
    assert caplog.text.count("which has an open transaction") == 1
