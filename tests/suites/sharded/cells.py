"""The cells of the tables about stuck and slow servers: each kind of write, in each way of calling.

All cells of a table run side by side. Each has its own client and documents in a shared collection.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any

import pymongo
import pytest
from pymongo import DeleteMany, DeleteOne, InsertOne, ReplaceOne, UpdateMany, UpdateOne

from saferetry import App, Settings
from saferetry.kafka import Budget
from tests.support import CommandLog, random_name
from tests.support.driving import Api, done
from tests.support.sessions import abort_transactions

CHANGE = {"$set": {"value": "old"}, "$inc": {"n": 1}}
ASSIGNMENT = {"$set": {"value": "old"}}
_SHARD_B = 1_000  # the lowest key that is stored there
_TRANSACTION_LIFETIME = "transactionLifetimeLimitSeconds"


@dataclass(frozen=True)
class Site:
    """A replica set or a sharded cluster, with the collection that all cells use.

    Attributes:
        options: The client options that log in.
        collection: The collection, through a plain PyMongo client.
        servers: Such a client for each server that may run a write.
    """

    uri: str
    options: dict[str, Any]
    collection: Any
    servers: list[Any]
    is_sharded: bool

    @property
    def is_before_8_0(self) -> bool:
        return self.collection.database.client.server_info()["versionArray"][0] < 8


@pytest.fixture(params=["replica set", "mongos"])
def site(request: pytest.FixtureRequest) -> Iterator[Site]:
    """Each topology, where a transaction can hold its locks for as long as a test takes."""
    name = random_name("test")
    if request.param == "mongos":
        cluster = request.getfixturevalue("cluster")
        login = cluster.create_database(name)
        cluster.shard_collection(f"{name}.c", split_at=_SHARD_B)
        shards = list(cluster.shard_admins.values())
        with _lasting_transactions(cluster.shard_admins["b"]):
            uri = cluster.uri(router=0)
            yield Site(uri, login, cluster.admin[name].c, [cluster.admin, *shards], is_sharded=True)
        return
    uri = request.getfixturevalue("mongod").uri
    with pymongo.MongoClient(uri) as admin, _lasting_transactions(admin):
        yield Site(uri, {}, admin[name].create_collection("c"), [admin], is_sharded=False)


@contextmanager
def _lasting_transactions(server: Any) -> Iterator[None]:
    before = server.admin.command({"setParameter": 1, _TRANSACTION_LIFETIME: 600})["was"]
    try:
        yield
    finally:
        abort_transactions(server)  # a leftover would otherwise outlast the following tests
        server.admin.command({"setParameter": 1, _TRANSACTION_LIFETIME: before})


class Documents:
    """The documents of one cell.

    Attributes:
        locked: The key of a stored document that `lock` blocks.
        others: Those of two more, on the same shard and on the other.
        unborn: That of a document whose insert `lock` blocks.
        absent: That of a document that is neither stored nor blocked.
        condition: What `where` adds to the filter of the locked document.
    """

    def __init__(self, number: int, condition: dict[str, Any] | None = None) -> None:
        first = _SHARD_B + 4 * number
        self.locked, near, self.unborn, self.absent = range(first, first + 4)
        self.others = [near, number]
        self.stored = [self.locked, *self.others]
        self.keys = [*self.stored, self.unborn, self.absent]
        self.condition = condition or {}

    def where(self, key: int, field: str = "k") -> dict[str, Any]:
        """Return the filter for a document. `k` is the shard key, and `tag` is not."""
        return {field: key, **(self.condition if key == self.locked else {})}

    def initial(self) -> list[dict[str, Any]]:
        return [document(key) for key in self.stored]

    def lock(self, collection: Any, session: Any) -> None:
        """Block writes until the session's transaction ends. A commit leaves the value "new"."""
        collection.update_one({"k": self.locked}, {"$set": {"value": "new"}}, session=session)
        collection.insert_one(document(self.unborn), session=session)
        collection.delete_one({"k": self.unborn}, session=session)

    def contents(self, found: list[dict[str, Any]]) -> list[dict[str, Any] | None]:
        """Return what each of its documents holds, apart from its key."""
        by_key = {each["k"]: each for each in found}
        return [
            {name: by_key[key].get(name) for name in ("value", "n", "seen")}
            if key in by_key
            else None
            for key in self.keys
        ]


def document(key: int, value: str = "initial") -> dict[str, Any]:
    return {"_id": key, "k": key, "tag": key, "value": value, "seen": [0]}


def _updates(d: Documents, update: Any, field: str = "k", **options: Any) -> list[UpdateOne]:
    return [UpdateOne(d.where(key, field), update, **options) for key in d.stored]


def _events(d: Documents) -> list[UpdateOne]:
    """Return a redelivered event before a new one, which leaves a gap that cannot be settled."""
    near, far = d.others
    return [
        UpdateOne({**d.where(key), "seen": {"$ne": event}}, {"$push": {"seen": event}})
        for key, event in ((near, 0), (near, 1), (d.locked, 2), (far, 3))
    ]


def _several_commands(d: Documents, update: Any) -> list[Any]:
    near, far = d.others
    return [
        UpdateOne(d.where(far), update, upsert=True),
        DeleteOne(d.where(far)),
        UpdateOne(d.where(d.locked), update, upsert=True),
        ReplaceOne(d.where(near), document(near, "old"), upsert=True),
    ]


def _client_bulk(c: Any, d: Documents, update: Any, *, upsert: bool) -> Any:
    requests = _updates(d, update, upsert=upsert, namespace=c.full_name)
    insert = InsertOne(document(d.absent), namespace=c.full_name)
    return c.database.client.bulk_write([*requests, insert], ordered=not upsert)


# Each takes a collection, the cell's documents and an update, and waits for the lock.
WRITES: dict[str, Callable[[Any, Documents, Any], Any]] = {
    "insert_one": lambda c, d, _: c.insert_one(document(d.unborn)),
    "update_one": lambda c, d, u: c.update_one(d.where(d.locked), u, upsert=True),
    "replace_one": lambda c, d, _: c.replace_one(d.where(d.locked), document(d.locked, "old")),
    "delete_one": lambda c, d, _: c.delete_one(d.where(d.locked)),
    "find_one_and_update": lambda c, d, u: c.find_one_and_update(d.where(d.locked), u),
    "upsert without shard key": lambda c, d, u: c.update_one(d.where(d.locked, "tag"), u, True),
    "insert_many": lambda c, d, _: c.insert_many(map(document, (d.unborn, d.absent))),
    "deletes": lambda c, d, _: c.bulk_write([DeleteOne(d.where(key)) for key in d.stored]),
    "ordered updates": lambda c, d, u: c.bulk_write(_updates(d, u)),
    "unordered updates": lambda c, d, u: c.bulk_write(_updates(d, u), ordered=False),
    "ordered upserts": lambda c, d, u: c.bulk_write(_updates(d, u, upsert=True)),
    "unordered upserts": lambda c, d, u: c.bulk_write(_updates(d, u, upsert=True), ordered=False),
    "upserts without shard key": lambda c, d, u: c.bulk_write(_updates(d, u, "tag", upsert=True)),
    "redelivered events": lambda c, d, _: c.bulk_write(_events(d)),
    "several commands": lambda c, d, u: c.bulk_write(_several_commands(d, u)),
    "client's updates": lambda c, d, u: _client_bulk(c, d, u, upsert=False),
    "client's upserts": lambda c, d, u: _client_bulk(c, d, u, upsert=True),
}


# These cannot be resent, and so get no limit.
MULTI_WRITES: dict[str, Callable[[Any, Documents, Any], Any]] = {
    "update_many": lambda c, d, u: c.update_many({"k": {"$in": d.stored}}, u),
    "delete_many": lambda c, d, _: c.delete_many({"k": {"$in": d.stored}}),
    "bulk with UpdateMany": lambda c, d, u: c.bulk_write(
        [DeleteOne(d.where(d.absent)), UpdateMany(d.where(d.locked, "tag"), u)]
    ),
    "client's DeleteMany": lambda c, d, _: c.database.client.bulk_write(
        [DeleteMany(d.where(d.locked), namespace=c.full_name)]
    ),
}


def kinds_on(site: Site, writes: Iterable[str] = WRITES) -> list[str]:
    """Return the kinds of write that the server has."""
    if not site.is_before_8_0:
        return list(writes)
    lacking = ("client's", "without shard key") if site.is_sharded else ("client's",)
    return [kind for kind in writes if not any(words in kind for words in lacking)]


@dataclass(frozen=True)
class Caller:
    """A way to call a write.

    Attributes:
        options: Those of the client, in addition to the site's.
        deadline: The seconds of a `Budget` around each call, if any.
    """

    name: str
    options: dict[str, Any]
    deadline: float | None = None
    is_handler: bool = False


class Cell:
    """One kind of write with one caller.

    Attributes:
        app_name: What the server shows for its operations.
    """

    def __init__(self, kind: str, caller: Caller, documents: Documents, log: CommandLog) -> None:
        self.kind = kind
        self.caller = caller
        self.documents = documents
        self.log = log
        self.app_name = random_name("cell")

    def __str__(self) -> str:
        return f"{self.kind}, {self.caller.name}"

    def connect(self, api: Api, site: Site, settings: Settings, update: Any) -> None:
        options = {"heartbeatFrequencyMS": 60_000, **site.options, **self.caller.options}
        client = api.client(
            site.uri, self.log, appName=self.app_name, saferetry=settings, **options
        )
        database = site.collection.database.name

        async def write(key: str) -> None:
            await done(
                (WRITES | MULTI_WRITES)[self.kind](client[database].c, self.documents, update)
            )

        self._write = api.function(write)
        if self.caller.is_handler:
            self._write = App(self.app_name, client, database=database).once(key="key")(self._write)
        self._client = client

    async def warm_up(self) -> None:
        with pymongo.timeout(0):
            await done(self._client.admin.command("ping"))
        self.log.clear()

    async def call(self) -> None:
        with Budget(self.caller.deadline) if self.caller.deadline else nullcontext():
            await done(self._write("key"))


async def side_by_side(api: Api, cells: list[Cell], work: Callable[[Cell], Any]) -> dict[str, Any]:
    """Return what a coroutine function returns for each cell, by the cell's name."""

    async def run(number: int) -> Any:
        return await work(cells[number])

    return dict(zip(map(str, cells), await api.run_concurrently(run, len(cells)), strict=True))
