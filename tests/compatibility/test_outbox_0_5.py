"""The messages and calls that 0.5 or a later release left in the outbox are delivered, with their ids."""

import pytest

from saferetry import MongoClient
from tests.compatibility import outbox_0_3 as service
from tests.compatibility import test_outbox_0_4 as checks
from tests.compatibility.harness.release import each_release_since

release = each_release_since("0.5")


@pytest.fixture
def app(release, mongod, admin, monkeypatch):
    service.calls.clear()
    monkeypatch.setattr(checks, "ITEMS", [item for item in release.load()["saferetry_outbox"] if item["app"] == service.app.name])
    with release.restored(admin), MongoClient(mongod.uri) as service.app.client:
        yield service.app


def test_pending_and_released_calls_run_with_their_keys_and_typed_arguments(app):
    checks.test_pending_and_released_calls_run_with_their_keys_and_typed_arguments(app)


@pytest.mark.apache_kafka
def test_pending_messages_are_relayed_once_and_in_order(app, own_kafka):
    checks.test_pending_messages_are_relayed_once_and_in_order(app, own_kafka)
