"""A former owner that froze just before its commit does not hold the partition's offset."""

from functools import partial

import pymongo
import pytest

import saferetry
from saferetry._client.retry.reaper import TransactionTag
from tests.support import eventually
from tests.support.driving import Api, done
from tests.worker.consumer.waiting import both_apis

pytestmark = pytest.mark.slow


class Kills(pymongo.monitoring.CommandListener):
    def __init__(self):
        self.sessions = []

    def started(self, event):
        self.sessions += event.command.get("killSessions", [])

    def succeeded(self, event):
        pass

    failed = succeeded


def keyed_app(shop, api_name, kills):
    """Return an app whose client has no socket timeout, which would end the wait by itself."""
    api = Api(api_name)
    kind = saferetry.AsyncMongoClient if api.is_async else saferetry.MongoClient
    app = shop.app(client=partial(_without_timeout, kind, event_listeners=[kills]))

    async def add(message):
        await done(app.client[shop.db.name].effects.insert_one({"value": message.value().decode()}))

    app.topic(shop.name, key=lambda message: message.value().decode(), same=())(api.function(add))
    return app


def _without_timeout(kind, uri, **options):
    return kind(uri, **{**options, "socketTimeoutMS": None})


def start_as_handler(session, app):
    session.advance_operation_time(TransactionTag.for_call(app, "0" * 8).encode())
    session.start_transaction()


@both_apis
def test_a_duplicate_gets_past_the_transaction_of_a_frozen_owner(shop, api_name):
    kills = Kills()
    shop.produce(["a"])
    with (
        shop.running(keyed_app(shop, api_name, kills)),
        shop.db.client.start_session() as frozen,
        shop.db.client.start_session() as neighbour,
    ):
        eventually(lambda: shop.stored_offsets == {0: 1})
        start_as_handler(neighbour, "another-app")
        shop.db.effects.find_one(session=neighbour)
        start_as_handler(frozen, shop.name)
        offsets = shop.db.saferetry_progress
        moved = offsets.update_one({"next": 1}, {"$inc": {"next": 2}}, session=frozen)
        assert moved.modified_count == 1

        shop.produce(["a"])  # it needs no transaction, so a plain write stores its offset
        eventually(lambda: shop.stored_offsets == {0: 2}, 120)
        assert kills.sessions == [frozen.session_id]

        shop.produce(["b"])
        eventually(lambda: shop.stored_offsets == {0: 3})
    assert shop.effects == ["a", "b"]
