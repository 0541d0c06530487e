"""Nothing is lost when Kafka skips a commit's marker, as 4.3 and 4.4 do without a leader."""

import threading
from contextlib import ExitStack

import pytest
from pymongo import WriteConcern

from saferetry._worker.outbox.relay.pending import PendingMessages
from saferetry._worker.outbox.relay.producer import TransactionalProducer
from saferetry._worker.outbox.relay.proof import Proof
from saferetry._worker.outbox.relay.reader import Reader
from tests.support import eventually
from tests.support.clock import shorten_backoff
from tests.support.kafka_distribution import SKIPS_MARKERS
from tests.support.leaderless import FragileKafka
from tests.support.topic_reader import read_so_far
from tests.worker.outbox.publisher import TIMEOUT, Publisher

pytestmark = [
    pytest.mark.apache_kafka,
    pytest.mark.xdist_group("skipped_markers"),
    pytest.mark.timeout(300),
]


@pytest.fixture(scope="module")
def kafka():
    with FragileKafka() as broker:
        yield broker


@pytest.fixture
def publisher(shop, monkeypatch):
    shorten_backoff(monkeypatch, 0.1, "RELAY")
    publisher = Publisher(shop)
    group = shop.kafka.new_group(is_fragile=False)
    publisher.leases.insert_one({"_id": shop.name, "kafka_id": group})
    return publisher


@pytest.fixture
def topic(shop):
    name = f"{shop.name}.fragile"
    shop.kafka.create_fragile_topic(name)
    return name


@pytest.fixture
def commits(monkeypatch):
    """Functions that take the place of the next commits. Each is given the real one."""
    script = []
    commit = TransactionalProducer._commit

    def scripted(producer):
        if script:
            script.pop(0)(lambda: commit(producer))
        else:
            commit(producer)

    monkeypatch.setattr(TransactionalProducer, "_commit", scripted)
    return script


def without_leader(kafka, then=lambda: None):
    def run(commit):
        with kafka.suspended():
            commit()
        then()

    return run


def die(_commit=None):
    raise ConnectionError


def delivered(publisher, topic):
    """Return what readers see once the outbox is empty. They wait for no open transaction."""
    publisher.wait_until_sent(topic)
    return [each.value().decode() for each in read_so_far(publisher.shop.kafka, topic)]


def test_a_message_arrives_although_nothing_follows_it(kafka, publisher, topic, commits):
    commits.append(without_leader(kafka))
    publisher.publish("ab", topic)
    with publisher.relay():
        assert delivered(publisher, topic) == list("ab")


def test_the_next_commit_makes_up_for_the_marker(kafka, publisher, topic, commits):
    commits.append(without_leader(kafka, then=lambda: publisher.publish("c", topic)))
    publisher.publish("ab", topic)
    with publisher.relay():
        assert delivered(publisher, topic) == list("abc")


def test_a_relay_that_dies_in_its_next_round_loses_nothing(kafka, publisher, topic, commits):
    commits += [without_leader(kafka, then=lambda: publisher.publish("c", topic)), die]
    publisher.publish("ab", topic)
    with publisher.relay():
        assert delivered(publisher, topic) == list("abc")
    assert not commits


def test_a_relay_that_dies_after_the_commit_loses_nothing(kafka, publisher, topic, commits):
    commits.append(without_leader(kafka, then=die))
    publisher.publish("ab", topic)
    with publisher.relay():
        assert delivered(publisher, topic) == list("ab")


def test_another_topics_refusal_loses_nothing(kafka, shop, publisher, topic, commits):
    strict = f"{shop.name}.strict"
    kafka.create_topic(strict, config={"cleanup.policy": "compact"})

    def publish_more():
        publisher.publish("c", topic)
        publisher.publish("x", strict)

    commits.append(without_leader(kafka, then=publish_more))
    publisher.publish("ab", topic)
    with publisher.relay():
        publisher.wait_until_blocked(strict, "INVALID_RECORD")
        assert delivered(publisher, topic) == list("abc")


def test_a_receipt_without_its_marker_stops_nothing(kafka, publisher, topic, commits):
    publisher.leases.update_one({}, {"$set": {"kafka_id": kafka.new_group(is_fragile=True)}})
    commits.append(without_leader(kafka, then=die))
    publisher.publish("ab", topic)
    with publisher.relay():
        # The resend's commit also ends the first transaction, whose receipt the relay has aborted.
        assert delivered(publisher, topic) == list("abab" if SKIPS_MARKERS else "ab")


def test_a_missing_leader_is_named_and_its_held_messages_stop_no_other_topic(
    kafka, publisher, topic, commits, caplog, monkeypatch
):
    monkeypatch.setattr("saferetry._worker.outbox.relay.proof._ROUTINE_PATIENCE", 1)
    monkeypatch.setattr("saferetry._worker.outbox.relay.loop._PROBLEM_GRACE", 0)
    publisher.publish("a", topic)
    with ExitStack() as outage:
        commits.append(lambda commit: (outage.enter_context(kafka.crashed()), commit()))
        with publisher.relay() as app:
            eventually(lambda: f"{topic}/0, which has no leader" in caplog.text, TIMEOUT)
            assert publisher.outbox.find_one()["held"] == {"partition": 0, "first": 0, "last": 0}
            if SKIPS_MARKERS:  # other releases begin no transaction until the marker is written
                publisher.publish("x")
                publisher.wait_until_sent()
            publisher.publish("b", topic)
            cause = f"cannot send: {topic}/0 has no leader"
            eventually(lambda: cause in str(app.status()), TIMEOUT)
            outage.close()
            assert list(dict.fromkeys(delivered(publisher, topic))) == list("ab")


@pytest.mark.parametrize("has_receipt", [True, False], ids=["held", "without a receipt"])
def test_a_paused_relay_cannot_delete_what_its_successor_has_found_lost(
    kafka, publisher, topic, commits, monkeypatch, has_receipt
):
    is_paused, may_wake, has_deleted = (threading.Event() for _ in range(3))
    delete = PendingMessages.delete

    def observed_delete(pending, ids):
        yield from delete(pending, ids)
        has_deleted.set()

    def pause():
        is_paused.set()
        may_wake.wait()

    def wake_and_die(_commit):
        """Abort the resend while the former relay finds its own offsets stable."""
        monkeypatch.setattr("saferetry._worker.outbox.relay.loop._STANDBY_POLL_INTERVAL", TIMEOUT)
        may_wake.set()
        assert has_deleted.wait(TIMEOUT)
        left.append(publisher.outbox.count_documents({}))
        die()

    left = []
    monkeypatch.setattr(PendingMessages, "delete", observed_delete)
    # A clock that stood still in the pause would not make it look at the lease.
    monkeypatch.setattr("saferetry._worker.outbox.relay.lease.Lease.needs_renewal", False)
    monkeypatch.setattr("saferetry._worker.outbox.relay.lease._DURATION_MS", 3_600_000)
    commits.append(without_leader(kafka, then=pause))
    if not has_receipt:
        monkeypatch.setattr(TransactionalProducer, "find_commit", lambda *_: False)
        commits.append(die)  # this abort discards the first commit too
    commits.append(wake_and_die)
    publisher.publish("ab", topic)
    with publisher.relay():
        try:
            assert is_paused.wait(TIMEOUT)
            publisher.expire_lease()
            with publisher.relay():
                assert delivered(publisher, topic) == list("ab")
        finally:
            may_wake.set()
    assert left == [2]


def test_a_paused_successor_cannot_delete_what_a_late_write_has_held(
    kafka, publisher, topic, commits, monkeypatch
):
    is_paused, may_wake, has_finished = (threading.Event() for _ in range(3))
    finish, is_visible = Proof.finish, Reader.is_visible

    def pause_once(*args, **options):
        monkeypatch.setattr(Proof, "finish", finish)
        is_paused.set()
        may_wake.wait()
        try:
            finish(*args, **options)
        finally:
            has_finished.set()

    def wake_after_the_abort(*args):
        may_wake.set()
        assert has_finished.wait(TIMEOUT)
        left.append(publisher.outbox.count_documents({}))
        return is_visible(*args)

    left = []
    monkeypatch.setattr(Proof, "finish", pause_once)
    monkeypatch.setattr(Reader, "is_visible", wake_after_the_abort)
    monkeypatch.setattr("saferetry._worker.outbox.relay.lease.Lease.needs_renewal", False)
    monkeypatch.setattr("saferetry._worker.outbox.relay.lease._DURATION_MS", 3_600_000)
    commits.append(without_leader(kafka, then=die))
    publisher.publish("ab", topic)
    with publisher.relay():
        try:
            assert is_paused.wait(TIMEOUT)
            outbox = publisher.outbox.with_options(write_concern=WriteConcern("majority"))
            outbox.update_many({}, {"$set": {"held": {"partition": 0, "first": 0, "last": 1}}})
            publisher.expire_lease()
            with publisher.relay():
                assert delivered(publisher, topic) == list("ab")
        finally:
            may_wake.set()
    assert left[0] == 2


# On other releases, a successor never finds a committed message lost.
test_a_paused_relay_cannot_delete_what_its_successor_has_found_lost.__test__ = SKIPS_MARKERS
test_a_paused_successor_cannot_delete_what_a_late_write_has_held.__test__ = SKIPS_MARKERS
