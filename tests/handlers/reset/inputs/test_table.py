"""Each kind of input, in each kind of argument, through each kind of rerun.

A cell stores what a single run stores, or it raises and stores nothing. The handler behaves as
badly as it can: it catches the error of its reading, and it has an `on_failure`.

Most cells use the in-memory client, and a sample meets a real write conflict.
"""

import hashlib
from contextlib import ExitStack
from contextvars import Context
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import pydantic
import pytest

from saferetry import App
from saferetry.errors import ConfigurationError, TransactionUsageError
from saferetry.testing import AsyncMockClient, MockClient, deliver_twice
from tests.handlers.reset.inputs.sources import LARGE, REFUSED, SMALL, SOURCES, WHOLE, Workshop
from tests.support import random_name
from tests.support.clock import stopped_clock
from tests.support.driving import Api, done

# The remains of a stream's failed copy report that they cannot be closed.
pytestmark = pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")

PART = 100  # bytes


@dataclass
class Job:
    content: object


class Model(pydantic.BaseModel):
    content: Any


HOLDERS = {
    "bare": (lambda content: content, lambda held: held),
    "list": (lambda content: ["first", content], lambda held: held[1]),
    "dict": (lambda content: {"content": content}, lambda held: held["content"]),
    "dataclass": (Job, lambda held: held.content),
    "model": (lambda content: Model(content=content), lambda held: held.content),
}
COLUMNS = ("read whole", "read in part", "nested retry_on", "deliver_twice")
ROWS = [(name, "small") for name in SOURCES]
ROWS += [(name, "large") for name, source in SOURCES.items() if source.is_large]


class BusyError(Exception):
    pass


class Cell:
    """One call of a handler that stores its input, and whose first attempt is rolled back."""

    def __init__(self, bench, source, holder, column):
        self.bench, self.source, self.column = bench, source, column
        self.hold, self.unhold = HOLDERS[holder]
        self.key = random_name("upload")
        self.runs = 0

    async def store(self, key, held):
        db = self.bench.db
        self.runs += 1
        is_first = self.runs == 1
        await done(db.quotas.find_one(key))
        size = PART if is_first and self.column == "read in part" else -1
        try:
            content = await done(self.source.read(self.unhold(held), size))
        except Exception:  # noqa: BLE001
            content = b""
        if is_first and self.column == "nested retry_on":
            raise BusyError
        if is_first and self.column != "deliver_twice":
            self.bench.disturb(key)
        await done(db.quotas.update_one({"_id": key}, {"$inc": {"files": 1}}, upsert=True))
        await done(db.files.insert_one({"_id": key, "hash": hashlib.sha256(content).digest()}))

    async def call(self, content):
        bench = self.bench
        app = App(random_name("app"), bench.client)

        async def store(key, held):
            await self.store(key, held)

        async def give_up(failure):
            await done(bench.db.files.insert_one({"_id": failure.key, "hash": None}))

        async def outer(key):
            await done(handler(key, held))

        handler = app.once(
            key="key", same=(), retry_on=BusyError, on_failure=bench.api.function(give_up)
        )(bench.api.function(store))
        held = self.hold(content)
        if self.column == "nested retry_on":
            await done(app.once(key="key")(bench.api.function(outer))(self.key))
        elif self.column == "deliver_twice":
            await done(deliver_twice(handler, self.key, held))
        else:
            await done(handler(self.key, held))

    async def outcome(self, workshop):
        content = await done(self.source.make(workshop))
        try:
            await self.call(content)
        except TransactionUsageError as exc:
            assert "Read that input before the call" in str(exc)  # noqa: PT017
            assert await done(self.bench.db.files.find_one(self.key)) is None
            assert (
                await done(self.bench.db.saferetry_records.find_one({"_id.key": self.key})) is None
            )
            return REFUSED
        stored = await done(self.bench.db.files.find_one(self.key))
        is_whole = stored["hash"] == hashlib.sha256(workshop.content).digest()
        assert self.runs == 2
        return WHOLE if is_whole else "damaged"


async def check_row(bench, name, size, holders, folder):
    source = SOURCES[name]
    outcomes = {}
    for holder in holders:
        for column in COLUMNS:
            with ExitStack() as cleanup:
                content = LARGE if size == "large" else SMALL
                workshop = Workshop(content, cleanup, folder, bench.db)
                cell = Cell(bench, source, holder, column)
                if holder == "bare" and source.is_iterator:
                    with pytest.raises(ConfigurationError, match="can be read only once"):
                        await cell.outcome(workshop)
                else:
                    outcomes[holder, column] = await cell.outcome(workshop)
    assert outcomes == dict.fromkeys(outcomes, source.outcome)


@pytest.mark.extended
@pytest.mark.parametrize(("name", "size"), [r for r in ROWS if not SOURCES[r[0]].needs_server])
async def test_in_each_kind_of_argument(name, size, tmp_path):
    api = Api("async" if SOURCES[name].is_async else "sync")
    client = (
        AsyncMockClient("mongodb://mock/shop")
        if api.is_async
        else MockClient("mongodb://mock/shop")
    )

    def disturb(_key):
        raise BusyError

    bench = SimpleNamespace(api=api, client=client, db=client.shop, disturb=disturb)
    with stopped_clock():
        await check_row(bench, name, size, HOLDERS, tmp_path)


def on_server(service):
    def disturb(key):
        write = service.plain_db.quotas.update_one
        Context().run(write, {"_id": key}, {"$set": {"files": 5}}, upsert=True)

    for name in ("quotas", "files"):
        service.plain_db.create_collection(name)
    return SimpleNamespace(**vars(service), disturb=disturb)


@pytest.mark.parametrize(
    ("api", "name", "size"),
    [
        ("sync", "Flask global", "large"),
        ("sync", "Flask stream", "small"),
        ("sync", "Django upload", "large"),
        ("async", "FastAPI upload, awaited", "large"),
        ("async", "FastAPI stream", "small"),
        ("async", "generator", "small"),
        ("sync", "response, raw", "small"),
        ("sync", "cursor", "small"),
        ("sync", "aggregation", "small"),
    ],
    indirect=["api"],
)
async def test_after_a_write_conflict(service, name, size, tmp_path):
    holders = HOLDERS if SOURCES[name].needs_server else ["dataclass"]
    await check_row(on_server(service), name, size, holders, tmp_path)
