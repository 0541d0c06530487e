"""Release 0.5 can take over while this release holds messages, and can hand them back."""

import sys

import pytest

from tests.compatibility.upgrade import releases
from tests.outbox.publisher import QUICK_STOP, TIMEOUT, Publisher, open_transaction
from tests.support import eventually
from tests.support.broker import Process
from tests.support.topic_reader import read_to_end

pytestmark = [pytest.mark.history, pytest.mark.apache_kafka, pytest.mark.timeout(300)]

RELAY = """
import sys, saferetry
name, uri, kafka = sys.argv[1:]
saferetry.App(name, saferetry.MongoClient(uri)).run(kafka)
"""


@pytest.fixture
def old_relay(shop, uri, tmp_path):
    command = [sys.executable, "-c", RELAY, shop.name, uri, shop.kafka.address]
    variables = {"PYTHONPATH": str(releases.extract("0.5", tmp_path))}
    process = Process(command, tmp_path / "relay.log", variables)
    yield process
    process.kill()


@pytest.mark.parametrize("has_crashed", [False, True], ids=["stopped", "crashed after a commit"])
def test_release_0_5_sends_held_messages_again_in_order(shop, old_relay, monkeypatch, has_crashed):
    def crash(*_args):
        app.stop()
        raise ConnectionError

    publisher = Publisher(shop)
    with open_transaction(shop.kafka, shop.name), publisher.relay(**QUICK_STOP) as app:
        publisher.publish("ab", key="k")
        publisher.wait_until_held(2)
        if has_crashed:
            monkeypatch.setattr("saferetry._outbox.relay.proof.Proof.finish", crash)
        publisher.publish("c", key="k")
        eventually(lambda: app.stopping or publisher.count_held() == 3, TIMEOUT)
    publisher.publish("d", key="k")
    old_relay.start()
    publisher.wait_until_sent()
    messages = read_to_end(shop.kafka, shop.name)
    values = b"".join(each.value() for each in messages)
    assert values.startswith(b"abc")
    assert values.endswith(b"abcd")
    assert len({(each.value(), *each.headers()) for each in messages}) == 4


def test_nothing_counts_as_proven_after_release_0_5_has_aborted(shop, old_relay):
    publisher = Publisher(shop)
    with open_transaction(shop.kafka, shop.name):
        publisher.publish("a")
        with publisher.relay(**QUICK_STOP):
            publisher.wait_until_held(1)
        # Release 0.5 aborts its resend, which would discard a commit that has missed its marker.
        publisher.outbox.update_one({}, {"$set": {"value": b"x" * 1_000_001}})
        old_relay.start()
        publisher.wait_until_blocked(shop.name, "MSG_SIZE_TOO_LARGE")
        old_relay.terminate(TIMEOUT)
        publisher.outbox.update_one({}, {"$set": {"value": b"a"}})
    with publisher.relay():
        publisher.wait_until_sent()
    assert publisher.received() == list("aa")
