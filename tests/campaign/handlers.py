"""The handlers that are drawn: ordinary code with odd habits.

What each one leaves and returns follows from its arguments alone, whoever else is at work.
"""

from __future__ import annotations

import asyncio
import inspect
import random
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass
from functools import partial
from typing import Any

import beanie
import mongoengine
from bson.errors import InvalidDocument
from pymongo import DeleteOne, InsertOne, UpdateOne
from pymongo.errors import BulkWriteError, DuplicateKeyError, ExecutionTimeout, PyMongoError

from saferetry import Failure

Work = Callable[..., Coroutine[Any, Any, Any]]
RECORD, CLIENT = ("record",), ("client",)
BOTH, THREADS, TASKS = ("threads", "tasks"), ("threads",), ("tasks",)


@dataclass(frozen=True, slots=True, kw_only=True)
class Handler:
    """A handler: `work(shop, record, lines)`."""

    name: str
    work: Work
    kinds: tuple[str, ...] = BOTH  # of workers that can run it
    ways: tuple[str, ...] = (
        "record",
        "client",
    )  # "client": without a record, each of its calls happens once
    may_fail: tuple[
        str, ...
    ] = ()  # the ways in which it may end with an error, and then leaves nothing
    may_lack: bool = False  # part of its effects, as it does not wait for all that it starts
    before: Work | None = (
        None  # called with (shop, record) before each delivery, outside the record
    )
    on_failure: Work | None = None  # called with (shop, what `on_failure` gets)


HANDLERS: list[Handler] = []


def drawn(**about: Any) -> Callable[[Work], Work]:
    """Add a function to those that are drawn."""

    def add(work: Work) -> Work:
        HANDLERS.append(Handler(name=work.__name__, work=work, **about))
        return work

    return add


class ClosedError(Exception):
    """Another service is closed at present."""


async def done(call: Any) -> Any:
    """Return the result of a call to a client of either kind: most handlers are written once for both."""
    return await call if inspect.isawaitable(call) else call


class Parcel(beanie.Document):
    """What beanie stores."""

    record: int
    lines: list[str]
    weight: int = 1


class Package(mongoengine.Document):  # type: ignore[misc]  # it has no types
    """What mongoengine stores."""

    record, lines = mongoengine.IntField(), mongoengine.ListField()
    weight = mongoengine.IntField(default=1)
    meta = {"auto_create_index": False}  # noqa: RUF012 - mongoengine's way


@dataclass(slots=True)
class Shop:
    """What a handler works with; its other attributes are collections."""

    database: Any
    elsewhere: Any  # a collection of another cluster
    rival: Any  # the same database through another client
    files: Any  # a GridFS bucket
    handler: Callable[[str], Callable[..., Any]]  # by its name
    book: Callable[..., Any]  # a handler whose key is the line
    sleep: Callable[[float], Any]
    is_hurried: bool  # whether time limits of the handler's own may strike

    def __getattr__(self, name: str) -> Any:
        return self.database[name]

    async def until_it_works(self, call: Callable[[], Any]) -> None:
        """Do what people write around their calls."""
        while True:
            try:
                await done(call())
                break
            except PyMongoError:
                await done(self.sleep(0.001))

    @drawn()
    async def counts_in_a_hot_document(self, record: int, lines: list[str]) -> Any:
        await done(self.orders.insert_one({"record": record}))
        await done(
            self.hot.update_one(
                {"_id": record // 200},
                {"$inc": {"count": 1}, "$push": {"records": record}},
                upsert=True,
            )
        )
        return len(lines)

    @drawn()
    async def uses_up_its_argument(self, record: int, lines: list[str]) -> Any:
        count = 0
        while lines:
            await done(self.lines.insert_one({"record": record, "line": lines.pop()}))
            count += 1
        return count

    @drawn()
    async def collects_in_memory(self, record: int, lines: list[str]) -> Any:
        found = [{"record": record, "line": line} for line in lines]
        await done(self.orders.insert_one({"record": record}))
        found.append(
            {
                "record": record,
                "orders": await done(self.orders.count_documents({"record": record})),
            }
        )
        return len((await done(self.lines.insert_many(found))).inserted_ids)

    @drawn()
    async def does_nothing(self, record: int, lines: list[str]) -> None:
        await done(self.orders.find_one({"record": record}))

    @drawn()
    async def stores_a_file(self, record: int, lines: list[str]) -> None:
        await done(self.files.upload_from_stream_with_id(record, str(record), b"text" * 100))

    @drawn()
    async def makes_a_unique_document(self, record: int, lines: list[str]) -> Any:
        await done(self.unique.insert_one({"_id": f"only {record}", "record": record}))
        return record

    @drawn()
    async def skips_duplicates(self, record: int, lines: list[str]) -> Any:
        skipped = 0
        for line in [*lines, *lines, record]:
            try:
                await done(self.unique.insert_one({"_id": line, "record": record}))
            except DuplicateKeyError:
                skipped += 1
        return skipped

    @drawn()
    async def takes_the_next_free_number(self, record: int, lines: list[str]) -> None:
        number = record // 500 * 1000
        while True:
            try:
                await done(self.numbers.insert_one({"_id": number, "record": record}))
                break
            except DuplicateKeyError:
                number += 1

    @drawn()
    async def catches_everything(self, record: int, lines: list[str]) -> Any:
        for line in lines:
            with suppress(Exception):
                await done(self.lines.insert_one({"record": record, "line": line}))
        return len(lines)

    @drawn()
    async def loops_until_it_works(self, record: int, lines: list[str]) -> None:
        for line in [*lines, record]:
            await self.until_it_works(
                partial(lambda line: self.lines.insert_one({"record": record, "line": line}), line)
            )

    @drawn(ways=RECORD)
    async def fails_halfway(self, record: int, lines: list[str]) -> None:
        await done(self.orders.insert_one({"record": record}))
        raise ValueError(record)

    async def note_failure(self, failure: Failure | int, _: None = None) -> str:
        """Deal with a failed record."""
        record = failure if isinstance(failure, int) else failure.arguments["record"]
        await done(self.orders.insert_one({"record": record, "failed": True}))
        return "failed"

    @drawn(ways=RECORD, on_failure=note_failure)
    async def leaves_its_failure_to_another(self, record: int, lines: list[str]) -> str:
        if not self.is_hurried:
            return await self.note_failure(record)
        await done(self.orders.insert_one({"record": record}))
        raise ValueError(record)

    @drawn(ways=RECORD)
    async def asks_a_service_that_may_be_closed(self, record: int, lines: list[str]) -> None:
        await done(self.orders.insert_one({"record": record}))
        if self.is_hurried and random.random() < 0.5:
            raise ClosedError
        await done(self.lines.insert_one({"record": record}))

    @drawn()
    async def writes_what_cannot_be_stored(self, record: int, lines: list[str]) -> None:
        for document in ({"record": record, "shop": self}, {"record": record}, {"record": 2**80}):
            with suppress(InvalidDocument, OverflowError):
                await done(self.orders.insert_many([document]))

    @drawn(
        ways=RECORD, may_fail=RECORD
    )  # the client alone does not repeat unordered inserts on servers before 5.0
    async def ignores_duplicates_in_bulk(self, record: int, lines: list[str]) -> None:
        documents = [{"_id": line, "record": record} for line in [record, *lines, *lines]]
        try:
            await done(self.unique.insert_many(documents, ordered=False))
        except BulkWriteError:
            await done(self.orders.insert_one({"record": record}))

    @drawn(ways=RECORD, may_fail=RECORD)
    async def ignores_what_is_refused(self, record: int, lines: list[str]) -> None:
        await done(self.orders.insert_one({"record": record}))
        with suppress(Exception):
            await done(
                self.database.command("ping")
                if record % 2
                else self.rival.lines.insert_one({"record": record})
            )

    @drawn(may_lack=True, may_fail=CLIENT)
    async def repeats_a_write_to_many(self, record: int, lines: list[str]) -> None:
        await done(self.orders.insert_many([{"record": record, "times": 1} for _ in range(3)]))
        await self.until_it_works(
            partial(self.orders.update_many, {"record": record}, {"$inc": {"times": 1}})
        )

    @drawn(ways=CLIENT)
    async def writes_for_longer_than_the_socket_waits(self, record: int, lines: list[str]) -> Any:
        await done(self.orders.insert_one({"record": record, "times": 1}))
        slow = (
            {"record": record, "$where": "sleep(1500) || true"}
            if self.is_hurried and not record % 5
            else {"record": record}
        )
        return (await done(self.orders.update_one(slow, {"$inc": {"times": 1}}))).modified_count

    @drawn(may_fail=RECORD)
    async def gives_up_a_slow_read(self, record: int, lines: list[str]) -> None:
        await done(self.orders.insert_one({"record": record}))
        with suppress(ExecutionTimeout):
            await done(
                self.orders.find_one(
                    {"record": record, "$where": "sleep(200) || true"}, max_time_ms=20
                )
            )
        await done(self.lines.insert_one({"record": record}))

    @drawn()
    async def writes_elsewhere(self, record: int, lines: list[str]) -> None:
        await done(self.orders.insert_one({"record": record}))
        await done(self.elsewhere.insert_one({"record": record}))
        await done(self.lines.insert_one({"record": record}))

    @drawn(ways=RECORD)
    async def reads_what_others_change(self, record: int, lines: list[str]) -> Any:
        prices = [await done(self.prices.find_one({"_id": "changing"})) for _ in range(3)]
        await done(
            self.orders.insert_one({"record": record, "is_one_price": prices[0] == prices[2]})
        )
        return prices[0] == prices[1]

    async def announce(self, record: int) -> None:
        """Write a document that the handler must see."""
        change = {"$set": {"text": "new"}}
        await self.until_it_works(
            partial(self.rival.announced.update_one, {"_id": record}, change, upsert=True)
        )

    @drawn(before=announce)
    async def reads_what_was_just_written(self, record: int, lines: list[str]) -> Any:
        await done(self.orders.insert_one({"record": record}))
        return await done(self.announced.find_one({"_id": record})) is not None

    @drawn(ways=RECORD)
    async def looks_whether_it_ran(self, record: int, lines: list[str]) -> str | None:
        if await done(self.orders.find_one({"record": record})):
            return None
        await done(self.orders.insert_one({"record": record}))
        return "receipt"

    @drawn(ways=RECORD)
    async def calls_another_handler(self, record: int, lines: list[str]) -> list[str]:
        await done(self.orders.insert_one({"record": record}))
        return [await done(self.book(record, line)) for line in [*lines, *lines]]

    @drawn()
    async def calls_itself(self, record: int, lines: list[str]) -> Any:
        if not lines:
            return 0
        await done(self.lines.insert_one({"record": record, "line": lines[0]}))
        return 1 + await done(self.handler("calls_itself")(record, lines[1:]))

    @drawn(ways=RECORD)
    async def writes_while_it_reads(self, record: int, lines: list[str]) -> None:
        await done(self.orders.insert_many([{"record": record, "n": n} for n in range(5)]))
        cursor = self.orders.find({"record": record}, batch_size=2).sort("n", 1)
        for _ in range(4):  # the last one is never read, and nobody closes the cursor
            order = await done(cursor.next())
            await done(self.lines.insert_one({"record": record, "n": order["n"]}))

    @drawn(kinds=THREADS)
    async def uses_mongoengine(self, record: int, lines: list[str]) -> Any:
        package = Package(record=record, lines=lines).save()
        package.lines.append("last")
        package.save()
        Package.objects(record=record).update_one(inc__weight=1)
        return [package.weight for package in Package.objects(record=record)]

    @drawn(kinds=TASKS)
    async def uses_beanie(self, record: int, lines: list[str]) -> Any:
        parcel = await Parcel(record=record, lines=lines).insert()
        parcel.lines.append("last")
        await parcel.save()
        await parcel.inc({Parcel.weight: 1})
        return [parcel.weight for parcel in await Parcel.find(Parcel.record == record).to_list()]

    @drawn(kinds=THREADS)
    async def writes_from_a_pool(self, record: int, lines: list[str]) -> Any:
        with ThreadPoolExecutor(2) as pool:
            documents = [{"record": record, "line": line} for line in lines]
            writes = [
                pool.submit(copy_context().run, self.lines.insert_one, document)
                for document in documents
            ]
        return len([write.result().inserted_id for write in writes])

    @drawn(kinds=TASKS)
    async def gathers(self, record: int, lines: list[str]) -> Any:
        writes = [
            self.lines.insert_one({"record": record, "line": line}) for line in [*lines, record]
        ]
        return len(await asyncio.gather(*writes))

    @drawn(kinds=TASKS)
    async def groups_and_shields(self, record: int, lines: list[str]) -> None:
        async with asyncio.TaskGroup() as group:
            for line in lines:
                group.create_task(self.lines.insert_one({"record": record, "line": line}))
        await asyncio.shield(self.orders.insert_one({"record": record}))
        await asyncio.wait_for(self.orders.insert_one({"record": record}), 60)

    @drawn(kinds=TASKS, ways=RECORD)
    async def leaves_while_others_write(self, record: int, lines: list[str]) -> None:
        writes = [
            asyncio.create_task(self.lines.insert_one({"record": record, "line": line}))
            for line in [*lines, record]
        ]
        if record % 2 or not self.is_hurried:
            await asyncio.gather(*writes[: 1 if self.is_hurried else None])

    @drawn(kinds=TASKS, ways=RECORD, may_fail=RECORD)
    async def writes_again_after_a_timeout(self, record: int, lines: list[str]) -> None:
        for line in [*lines, record]:
            try:
                async with asyncio.timeout(
                    random.Random(str(line)).random() / 100 if self.is_hurried else None
                ):
                    await self.lines.insert_one({"record": record, "line": line})
            except TimeoutError:
                await self.lines.insert_one({"record": record, "line": line})

    @drawn(kinds=TASKS, ways=RECORD, may_fail=RECORD, may_lack=True)
    async def stops_waiting(self, record: int, lines: list[str]) -> None:
        try:
            async with asyncio.timeout(
                random.Random(record).random() / 100 if self.is_hurried else None
            ):
                for line in [*lines, record]:
                    await self.lines.insert_one({"record": record, "line": line})
        except TimeoutError:
            await self.orders.find_one({"record": record})

    @drawn()
    async def makes_random_calls(self, record: int, lines: list[str]) -> list[Any]:
        draw = random.Random(record)
        return [
            await _make(draw.choice(CALLS), self.calls, record, draw)
            for _ in range(draw.randrange(1, 8))
        ]

    @drawn(ways=RECORD)
    async def makes_any_calls(self, record: int, lines: list[str]) -> list[Any]:
        draw = random.Random(record)
        return [
            await _make(draw.choice([*CALLS, *MULTI_CALLS]), self.calls, record, draw)
            for _ in range(draw.randrange(1, 8))
        ]


async def book(shop: Shop, record: int, line: str) -> str:
    """Book a line, once."""
    await done(shop.lines.insert_one({"record": record, "line": line}))
    return f"booked {line}"


async def _make(call: Any, calls: Any, record: int, draw: random.Random) -> Any:
    """Make a call with the record's documents, of which `n` chooses some; return what its result tells."""
    result = await done(call(calls, {"record": record}, draw.randrange(3), draw))
    if isinstance(result, dict):
        return result["n"]
    told = (
        "inserted_count",
        "modified_count",
        "deleted_count",
    )  # not matched_count, which is lost with a bulk's reply
    return (
        result if isinstance(result, int | None) else [getattr(result, name, None) for name in told]
    )


def _bulk(calls: Any, ours: dict[str, int], _: int, draw: random.Random) -> Any:
    """Write in bulk: what an ordered one leaves depends on each member's being evaluated once, in its place."""
    members: list[Any] = []
    for _ in range(draw.randrange(1, 7)):
        chosen, n = {**ours, "n": draw.randrange(3)}, draw.randrange(3)
        changes = UpdateOne(chosen, {"$set": {"n": n}}), UpdateOne(chosen, {"$inc": {"n": 1}})
        upsert = UpdateOne(chosen, {"$max": {"n": n}}, upsert=True)
        members.append(
            draw.choice((InsertOne({**ours, "n": n}), *changes, upsert, DeleteOne(chosen)))
        )
    return calls.bulk_write(members)


async def _read(calls: Any, ours: dict[str, int], _: int, draw: random.Random) -> int:
    cursor = calls.find(
        ours, batch_size=2
    )  # further batches are not asked for again outside a record
    return sum(10 ** document["n"] for document in await done(cursor.to_list()))


_MORE = {"$inc": {"n": 1}}
CALLS: list[Any] = [
    lambda calls, ours, n, draw: calls.insert_one({**ours, "n": n}),
    lambda calls, ours, n, draw: calls.insert_many([{**ours, "n": each} for each in range(n + 1)]),
    lambda calls, ours, n, draw: calls.update_one({**ours, "n": n}, _MORE, upsert=True),
    lambda calls, ours, n, draw: calls.replace_one({**ours, "n": 1}, {**ours, "n": n}, upsert=True),
    lambda calls, ours, n, draw: calls.delete_one({**ours, "n": n}),
    lambda calls, ours, n, draw: calls.find_one_and_update(ours, _MORE, sort=[("n", 1)]),
    lambda calls, ours, n, draw: calls.find_one_and_delete(
        {**ours, "n": {"$gte": 1}}, sort=[("n", 1)]
    ),
    lambda calls, ours, n, draw: calls.count_documents(ours),
    _bulk,
    _bulk,
]
MULTI_CALLS: list[Any] = [
    _read,
    lambda calls, ours, n, draw: calls.insert_many(
        [{**ours, "n": each} for each in range(n + 1)], ordered=False
    ),
    lambda calls, ours, n, draw: calls.update_many(ours, _MORE),
    lambda calls, ours, n, draw: calls.delete_many({**ours, "n": n}),
]
