"""An app whose handler keeps one partition waiting."""

import pytest

import saferetry
from saferetry import events
from tests.support.clock import shorten_backoff
from tests.support.driving import Api, done

AN_HOUR = 3_600_000  # milliseconds
both_apis = pytest.mark.parametrize("api_name", ["sync", "async"])


@pytest.fixture(autouse=True)
def impatient(monkeypatch):
    for module in ("execution", "failures", "partition"):
        monkeypatch.setattr(f"saferetry._worker.consumer.processing.{module}.PATIENCE", 0.1)
    shorten_backoff(monkeypatch, 0.1, "PARTITION")


@pytest.fixture
def pauses():
    """The error of each `paused` event."""
    errors = []
    stop = events.listen(lambda event: event.kind == "paused" and errors.append(event.error))
    yield errors
    stop()


def troubled_app(shop, trouble, api_name="sync", **options):
    """Return an app that awaits `trouble(db)` in partition 0, and the list of those calls."""
    api = Api(api_name)
    client = saferetry.AsyncMongoClient if api.is_async else saferetry.MongoClient
    app = shop.app(client=client, handler_retry_ms=AN_HOUR)
    db = app.client[shop.db.name]
    calls = []

    async def add(message):
        if message.partition() == 0:
            calls.append(message.offset())
            await done(trouble(db))
        await done(db.effects.insert_one({"value": message.value().decode()}))

    app.topic(shop.name, dead_letters=shop.dead, **options)(api.function(add))
    return app, calls
