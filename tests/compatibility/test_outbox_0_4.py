"""The messages and calls that 0.4 left in the outbox are delivered, with their ids."""

import pytest

from saferetry import MongoClient
from tests.compatibility import outbox_0_3 as service
from tests.compatibility.consumer_0_2 import run_until
from tests.compatibility.handlers_0_3 import describe
from tests.compatibility.harness.release import restore_0_4
from tests.compatibility.test_outbox_0_3 import ARGUMENTS, MESSAGES, counts, run_calls
from tests.support.topic_reader import read_to_end

ITEMS = restore_0_4.load()["saferetry_outbox"]


@pytest.fixture
def app(mongod, admin):
    service.calls.clear()
    with restore_0_4.restored(admin), MongoClient(mongod.uri) as service.app.client:
        yield service.app


def test_pending_and_released_calls_run_with_their_keys_and_typed_arguments(app):
    service.open_order("order-6")
    service.place("order-7")
    assert counts(app) == (4, 3, 1)
    assert app.retry_parked() == 1
    assert run_calls(app) == sorted([item["call"], item["id"], describe(ARGUMENTS[item["call"]])] for item in ITEMS if "call" in item)
    assert counts(app) == (4, 0, 0)


@pytest.mark.apache_kafka
def test_pending_messages_are_relayed_once_and_in_order(app, own_kafka):
    own_kafka.create_topic(service.TOPIC)
    run_until(app, own_kafka, lambda: not app.backlog()["messages"])
    ids = [item["id"].encode() for item in ITEMS if "topic" in item]
    expected = [(key, value, [*headers, ("saferetry-id", id_)]) for (key, value, headers), id_ in zip(MESSAGES, ids, strict=True)]
    assert [(each.key(), each.value(), each.headers()) for each in read_to_end(own_kafka, service.TOPIC)] == expected
