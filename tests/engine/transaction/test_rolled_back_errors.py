"""An error that a handler has caught does not count if its cause is rolled back."""

from contextlib import ExitStack, suppress
from contextvars import Context

import pytest
from pymongo import MongoClient
from pymongo.errors import DuplicateKeyError

from saferetry import App
from tests.support import random_name
from tests.support.driving import done
from tests.support.elections import hold_election
from tests.support.replica_set import ReplicaSet

pytestmark = pytest.mark.slow  # starts a replica set of three, or restarts a server


@pytest.mark.server
async def test_an_insert_that_collided_with_a_rolled_back_document_is_not_lost(api):
    with ReplicaSet() as servers, MongoClient(servers.uri, w=1) as other:
        client = api.client(servers.uri)
        primary = servers.primary()
        runs = 0
        lag = ExitStack()

        def insert_unreplicated(key):
            lag.enter_context(servers.stall_replication())
            other.shop.orders.insert_one({"_id": key})

        def fail_over():
            primary.kill()
            lag.close()
            servers.primary()

        @App(random_name("app"), client, database="shop").once(key="key")
        @api.function
        async def handle(key):
            nonlocal runs
            runs += 1
            # An empty context keeps the other clients out of the handler's transaction.
            if runs == 1:
                Context().run(insert_unreplicated, key)
            with suppress(DuplicateKeyError):
                await done(client.shop.orders.insert_one({"_id": key}))
            if runs == 1:
                Context().run(fail_over)
            return "stored"

        await done(client.shop.create_collection("orders"))
        result = await done(handle("k"))
        await api.close()

        assert result == "stored"
        assert other.shop.orders.distinct("_id") == ["k"]


async def test_failure_across_an_election_is_not_final(service, admin):
    service.plain_db.c.insert_one({"_id": "sold out"})

    def roll_back():
        service.plain_db.c.delete_many({})
        hold_election(admin)
        service.proxy.arm(command="find")  # a real rollback closes the connections too

    @service.once()
    async def handle(key):
        if await done(service.db.c.find_one("sold out")):
            Context().run(roll_back)
            raise LookupError
        await service.insert(key)

    await done(handle("k"))
    assert service.stored() == ["k"]
