"""The messages and calls that 0.5 left in the outbox are delivered, with their ids."""

import pytest

from saferetry import MongoClient
from tests.compatibility import outbox_0_3 as service
from tests.compatibility import restore_0_5
from tests.compatibility import test_outbox_0_4 as checks


@pytest.fixture
def app(mongod, admin, monkeypatch):
    service.calls.clear()
    monkeypatch.setattr(checks, "ITEMS", restore_0_5.load()["saferetry_outbox"])
    with restore_0_5.restored(admin), MongoClient(mongod.uri) as service.app.client:
        yield service.app


def test_pending_and_released_calls_run_with_their_keys_and_typed_arguments(app):
    checks.test_pending_and_released_calls_run_with_their_keys_and_typed_arguments(app)


@pytest.mark.apache_kafka
def test_pending_messages_are_relayed_once_and_in_order(app, own_kafka):
    checks.test_pending_messages_are_relayed_once_and_in_order(app, own_kafka)
