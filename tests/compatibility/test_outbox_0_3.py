"""The messages and calls that 0.3 left in the outbox are delivered, with their ids."""

from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal

import pytest

from saferetry import MongoClient
from tests.compatibility import outbox_0_3 as service
from tests.compatibility.consumer_0_2 import run_until
from tests.compatibility.handlers_0_3 import PARCEL, RECEIPT, describe
from tests.compatibility.harness.release import restore_0_3
from tests.support import eventually
from tests.support.topic_reader import read_to_end

ITEMS = restore_0_3.load()["saferetry_outbox"]
ARGUMENTS = {
    "notify": ["order-6"],  # has failed before
    "send_mail": ["order-7", [{"sku": 7}]],
    "ship": [RECEIPT, Decimal("1.50"), PARCEL],
    "charge": [RECEIPT],  # is parked
}
MESSAGES = [
    (b"order-7", '{"note": "café"}'.encode(), [("version", b"1")]),
    (b"order-7", b"\x00\xff", [("hop", b"a"), ("hop", b"b"), ("empty", None)]),
    (b"order-7", None, []),
    (None, b"closed", []),
]


@pytest.fixture
def app(mongod, admin):
    service.calls.clear()
    with restore_0_3.restored(admin), MongoClient(mongod.uri) as service.app.client:
        yield service.app


def counts(app):
    backlog = app.backlog()
    return backlog["messages"], backlog["calls"], backlog["parked"]


def run_calls(app):
    """Run the waiting calls, and return those that have succeeded."""
    with ThreadPoolExecutor(1) as pool:
        run = pool.submit(app.run)
        try:
            eventually(lambda: run.done() or (app.status().ready and not app.backlog()["calls"]), 60)
        finally:
            app.stop()
    run.result()
    return sorted(service.calls)


def stored_calls(*names):
    return sorted([item["call"], item["id"], describe(ARGUMENTS[item["call"]])] for item in ITEMS if item.get("call") in names)


def test_the_backlog_is_counted_and_a_repeated_handler_adds_nothing(app):
    service.open_order("order-6")
    service.place("order-7")
    service.close_day("2026-03-01")
    assert counts(app) == (4, 3, 1)
    assert app.backlog()["oldest"] is not None


def test_pending_calls_run_with_their_keys_and_typed_arguments(app):
    assert run_calls(app) == stored_calls("notify", "send_mail", "ship")
    assert counts(app) == (4, 0, 1)


def test_the_parked_call_runs_once_it_is_released(app):
    assert app.retry_parked() == 1
    assert run_calls(app) == stored_calls(*ARGUMENTS)
    assert counts(app) == (4, 0, 0)


@pytest.mark.apache_kafka
def test_pending_messages_are_relayed_once_and_in_order(app, own_kafka):
    own_kafka.create_topic(service.TOPIC)
    run_until(app, own_kafka, lambda: not app.backlog()["messages"])
    ids = [item["id"].encode() for item in ITEMS if "topic" in item]
    expected = [(key, value, [*headers, ("saferetry-id", id_)]) for (key, value, headers), id_ in zip(MESSAGES, ids, strict=True)]
    assert [(each.key(), each.value(), each.headers()) for each in read_to_end(own_kafka, service.TOPIC)] == expected
