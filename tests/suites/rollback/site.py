"""A database whose collection `orders` is subject to lag and rollbacks."""

from __future__ import annotations

import contextvars
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from pymongo import MongoClient

from saferetry import App, Settings
from tests.support import CommandLog, eventually
from tests.support.driving import done

on_replica_set = pytest.mark.parametrize("site", ["replica set"], indirect=True)
through_mongos = pytest.mark.parametrize("site", ["mongos"], indirect=True)
with_lagging_outbox = pytest.mark.parametrize(
    "site", ["replica set", "mongos, lagging primary shard"], indirect=True
)

# The `_id` of an order that lags. Through mongos, those below 100 do not.
LAGGING = 200


class Site:
    """Clients for one database.

    Attributes:
        servers: The replica set or shard that lags.
        db: The database through a plain PyMongo client, which does not wait for the majority.
        log: The commands of the clients from `client`.
        proxy: What lies between the clients and mongos; None for a replica set.
    """

    def __init__(self, api, servers, uri, name, login, proxy=None):
        self.api = api
        self.servers = servers
        self.name = name
        self.proxy = proxy
        self.log = CommandLog()
        self._uri = uri
        self._login = login

    def __enter__(self):
        self.db = MongoClient(self._uri, w=1, **self._login)[self.name]
        self.db.orders.create_index("n")
        return self

    def __exit__(self, *exc_info):
        self.servers.catch_up()
        self.db.client.close()

    def client(self, *, plain=False, settings=None, **options):
        """Return a client with `w=majority`, as the manual recommends."""
        options = {"w": "majority", **self._login, **options}
        if plain:
            return self.api.plain_client(self._uri, self.log, **options)
        return self.api.client(self._uri, self.log, saferetry=settings or Settings(), **options)

    def app(self, **options):
        return App(self.name, self.client(**options), database=self.name)

    def values(self):
        """Return `n` of each order, by its `_id`."""
        return {order["_id"]: order.get("n") for order in self.db.orders.find()}

    def aside(self, function, *args):
        """Call a function from within a handler, but outside its transaction."""
        return contextvars.Context().run(function, *args)

    def is_awaiting_majority(self):
        """Return whether a commit or a linearizable read is running on the lagging primary."""
        return self.is_running(
            {"command.commitTransaction": 1},
            {"command.coordinateCommitTransaction": 1},  # two phases, as on MongoDB 6.0
            {"command.readConcern.level": "linearizable"},
        )

    def is_running(self, *filters):
        """Return whether an operation on the lagging primary matches one of the filters."""
        pipeline = [{"$currentOp": {"allUsers": True}}, {"$match": {"$or": filters}}]
        return bool(self.servers.admin.admin.aggregate(pipeline).to_list())

    async def prepare(self, app):
        """Let an app create its collection, which has to wait for the majority."""

        @app.once(key="key")
        @self.api.function
        async def first_call(key):
            return key

        await done(first_call("first"))

    @contextmanager
    def when(self, condition, action):
        """Act in another thread once the condition holds, or else at the end of the block."""
        has_ended = threading.Event()

        def act():
            try:
                eventually(lambda: has_ended.is_set() or condition())
                return action()
            except Exception:
                self.servers.catch_up()  # or the block might wait for ever, and hide this error
                raise

        with ThreadPoolExecutor(1) as pool:
            future = pool.submit(act)
            try:
                yield future
            finally:
                has_ended.set()

    @contextmanager
    def rollback_when(self, condition):
        """Roll back once the condition holds, and check that a write has been undone."""
        with self.when(condition, self.servers.roll_back) as has_rolled_back:
            yield
        assert has_rolled_back.result()
