"""The relay goes on at the pace of a slow MongoDB, and repeats none of its work there."""

from collections import Counter
from contextlib import contextmanager

import pytest
from pymongo import DeleteMany, UpdateMany
from pymongo.collection import Collection
from pymongo.errors import NetworkTimeout

import saferetry
from saferetry import App
from saferetry._worker.outbox.relay.pending import PendingMessages
from saferetry._worker.outbox.relay.producer import TransactionalProducer
from tests.support import eventually
from tests.support.clock import shorten_backoff
from tests.support.commands import CommandLog
from tests.support.failpoints import failpoint
from tests.support.timeouts import short_socket_timeout
from tests.worker.outbox.publisher import TIMEOUT, Publisher, open_transaction

pytestmark = [pytest.mark.apache_kafka, pytest.mark.timeout(300)]

VALUES = list("abcd")
QUICK_STOP = {"shutdown_timeout": 6}


@pytest.fixture
def publisher(shop, monkeypatch):
    shorten_backoff(monkeypatch, 0.1, "RELAY")
    return Publisher(shop)


class SlowOutbox:
    """Lets each of the relay's writes to the outbox time out after it has changed two messages.

    Even a write that changes nothing times out, as it does while a majority lags behind.

    Attributes:
        updates: How often each message has been changed.
        on_timeout: Is called before the relay gets the error.
    """

    def __init__(self, outbox):
        self.updates = Counter()
        self.on_timeout = lambda: None
        self._outbox = outbox

    def write(self, requests):
        changed = 0
        for request in requests:
            for message in self._outbox.find(request._filter, ["value"]).sort("_id").to_list():
                if changed < 2:
                    changed += self._change(message, request)
        self.on_timeout()
        raise NetworkTimeout("timed out")

    def wait_for(self, condition):
        """Wait, but fail as soon as the relay is going round in circles."""
        eventually(lambda: condition() or max(self.updates.values(), default=0) > 3, TIMEOUT)
        assert condition(), self.updates

    def _change(self, message, request):
        if isinstance(request, DeleteMany):
            return self._outbox.delete_one({"_id": message["_id"]}).deleted_count
        count = self._outbox.update_one({"_id": message["_id"]}, request._doc).modified_count
        self.updates.update([message["value"].decode()] * count)
        return count


@pytest.fixture
def slow_outbox(publisher, monkeypatch):
    slow = SlowOutbox(publisher.outbox)

    def slow_down(method, requests_of):
        original = getattr(Collection, method)

        def write(collection, *args, **options):
            if collection.name == "saferetry_outbox" and "session" in options:
                slow.write(requests_of(*args))
            return original(collection, *args, **options)

        monkeypatch.setattr(Collection, method, write)

    slow_down("bulk_write", list)
    slow_down("update_many", lambda *args: [UpdateMany(*args)])
    slow_down("delete_many", lambda query: [DeleteMany(query)])
    return slow


def started(publisher):
    """Leave a lease with a history, as any relay does that has sent a message."""
    publisher.leases.insert_one(
        {
            "_id": publisher.shop.name,
            "batch": {"topic": "", "receipt": 0, "ids": [], "doubted": []},
        }
    )


def lose_next_reply(monkeypatch, name):
    """Let the next call of this method of `PendingMessages` take effect, and then time out."""
    write = getattr(PendingMessages, name)

    def write_without_reply(*args):
        yield from write(*args)
        monkeypatch.setattr(PendingMessages, name, write)
        raise NetworkTimeout("timed out")

    monkeypatch.setattr(PendingMessages, name, write_without_reply)


def is_empty(publisher):
    return lambda: not publisher.outbox.find_one()


def test_a_delete_that_times_out_is_continued_without_any_update(publisher, slow_outbox):
    started(publisher)
    publisher.publish(VALUES)
    with publisher.relay(**QUICK_STOP):
        slow_outbox.wait_for(is_empty(publisher))
    assert publisher.received() == VALUES
    assert not slow_outbox.updates


def test_the_first_relay_of_an_app_releases_nothing(publisher, slow_outbox):
    timeouts = []
    slow_outbox.on_timeout = lambda: timeouts.append(publisher.outbox.count_documents({}))
    publisher.publish("a")
    with publisher.relay(**QUICK_STOP):
        eventually(lambda: timeouts, TIMEOUT)
    assert timeouts[0] == 0


def test_the_messages_of_an_aborted_batch_are_each_shielded_once(
    publisher, slow_outbox, monkeypatch
):
    def die_once(_producer):
        monkeypatch.setattr(TransactionalProducer, "_commit", commit)
        raise ConnectionError

    commit = TransactionalProducer._commit
    monkeypatch.setattr(TransactionalProducer, "_commit", die_once)
    started(publisher)
    publisher.publish(VALUES)
    with publisher.relay(**QUICK_STOP):
        slow_outbox.wait_for(is_empty(publisher))
    assert publisher.received() == VALUES
    assert slow_outbox.updates == Counter(VALUES)


def test_messages_behind_an_open_transaction_are_each_held_once(shop, publisher, slow_outbox):
    started(publisher)
    with publisher.relay(**QUICK_STOP):
        with open_transaction(shop.kafka, shop.name):
            publisher.publish(VALUES)
            slow_outbox.wait_for(lambda: publisher.count_held() == len(VALUES))
            publisher.publish("z")
            slow_outbox.wait_for(lambda: publisher.count_held() == len(VALUES) + 1)
        slow_outbox.wait_for(is_empty(publisher))
    assert publisher.received() == [*VALUES, "z"]
    assert slow_outbox.updates == Counter([*VALUES, "z"])


def test_a_delete_that_ends_after_its_timeout_pauses_no_topic(open_shop, monkeypatch):
    shorten_backoff(monkeypatch, 0.1, "RELAY")
    shop = open_shop(partitions=2)
    publisher = Publisher(shop)
    with open_transaction(shop.kafka, shop.name), publisher.relay(**QUICK_STOP):
        publisher.publish("a", key="d")  # partition 0
        publisher.wait_until_held(1)
        with deletes_without_reply():
            for value in "AB":
                publisher.publish(value, key="a")
                eventually(lambda: publisher.outbox.count_documents({}) == 1 or doubted(publisher))
                assert not doubted(publisher)


def doubted(publisher):
    return publisher.leases.find_one()["batch"]["doubted"]


@contextmanager
def deletes_without_reply():
    def delete_many(*args, **options):
        original(*args, **options)
        raise NetworkTimeout("timed out")

    original = Collection.delete_many
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Collection, "delete_many", delete_many)
        yield


def test_a_release_that_times_out_is_completed_before_anything_is_sent(
    shop, publisher, slow_outbox, monkeypatch
):
    def be_patient():
        if slow_outbox.updates["a"] > 1:  # its release has begun
            monkeypatch.setattr("saferetry._worker.outbox.relay.proof._LAST_PATIENCE", 960)

    started(publisher)
    with publisher.relay(**QUICK_STOP):
        with open_transaction(shop.kafka, shop.name):
            publisher.publish(VALUES, key="k")
            slow_outbox.wait_for(lambda: publisher.count_held() == len(VALUES))
            slow_outbox.on_timeout = be_patient  # as a successor in another process is
            monkeypatch.setattr("saferetry._worker.outbox.relay.proof._LAST_PATIENCE", 0)
            slow_outbox.wait_for(lambda: slow_outbox.updates["a"] == 3)  # it is held again
        slow_outbox.wait_for(is_empty(publisher))
    assert publisher.received() == VALUES * 2


def test_a_release_in_a_replaced_log_that_times_out_keeps_the_order(open_shop, monkeypatch):
    lose_next_reply(monkeypatch, "release")
    shorten_backoff(monkeypatch, 0.1, "RELAY")
    publisher = Publisher(open_shop(partitions=2))
    started(publisher)
    keys = "da"  # for the partitions 0 and 1
    for partition, key in enumerate(keys):
        publisher.publish([f"{key} old"], key=key)
        held = {"partition": partition, "first": 8, "last": 8}
        publisher.outbox.update_one({"key": key.encode()}, {"$set": {"held": held}})
        publisher.publish([f"{key} new"], key=key)
    with publisher.relay(**QUICK_STOP):
        publisher.wait_until_sent()
    received = publisher.received()
    for key in keys:
        assert [each[2:] for each in received if each[0] == key] == ["new", "old", "new"]


def test_a_replaced_log_is_noticed_after_a_hold_that_times_out(publisher, monkeypatch):
    lose_next_reply(monkeypatch, "hold")
    started(publisher)
    publisher.publish(["old"])
    # In the new log, the next two messages take the offsets 0 and 1.
    publisher.outbox.update_many({}, {"$set": {"held": {"partition": 0, "first": 0, "last": 0}}})
    publisher.publish("ab")
    with publisher.relay(**QUICK_STOP):
        publisher.wait_until_sent()
    assert publisher.received() == ["a", "b", "old", "a", "b"]


def test_a_replaced_log_is_noticed_if_a_new_message_gets_a_held_ones_offset(publisher):
    started(publisher)
    publisher.publish(["old"])
    publisher.outbox.update_many({}, {"$set": {"held": {"partition": 0, "first": 0, "last": 0}}})
    publisher.publish(["new"])
    with publisher.relay(**QUICK_STOP):
        publisher.wait_until_sent()
    assert publisher.received() == ["new", "old", "new"]


@pytest.fixture
def logged_app(shop, mongod):
    """An app without a socket timeout, and the log of its commands."""
    log = CommandLog()
    with saferetry.MongoClient(mongod.uri, event_listeners=[log]) as client:
        yield App(shop.name, client, database=shop.db.name), log


def test_a_delete_that_is_still_running_is_not_voided(publisher, admin, logged_app):
    app, log = logged_app
    started(publisher)
    publisher.publish(VALUES)
    with (
        failpoint(admin, "hangDuringBatchRemove", {}) as resume,
        short_socket_timeout("delete", times=1),
        publisher.relay(app),
    ):
        try:
            eventually(lambda: log.sends("delete") == 2, TIMEOUT)
        finally:
            resume()
        publisher.wait_until_sent()
    assert {each["update"] for each in log.commands("update")} == {"saferetry_relay"}
    assert publisher.received() == VALUES


def test_the_lease_is_extended_while_a_delete_runs(publisher, admin, logged_app):
    app, log = logged_app
    publisher.publish(VALUES)
    with failpoint(admin, "hangDuringBatchRemove", {}) as resume, publisher.relay(app):
        try:
            eventually(lambda: log.sends("delete"), TIMEOUT)
            term = publisher.leases.find_one()["term"]
            publisher.expire_lease()
            eventually(lambda: publisher.leases.find_one()["until"].year > 1970, TIMEOUT)
            assert publisher.leases.find_one()["term"] == term
            assert publisher.leases.find_one({"$expr": {"$gt": ["$until", "$$NOW"]}})
        finally:
            resume()
