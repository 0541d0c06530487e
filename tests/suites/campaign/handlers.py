"""The handlers that the campaign draws from: typical application code, bad habits included.

What a handler stores and returns depends only on its arguments, whatever runs concurrently. Its
documents carry the case number, so that the oracle can attribute them.

`--focus` and `rules.txt` refer to handlers by name. Their order determines what a seed draws.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass
from functools import partial
from typing import Any

import beanie
import mongoengine
from bson.errors import InvalidDocument
from pymongo.errors import BulkWriteError, DuplicateKeyError, ExecutionTimeout, PyMongoError

from saferetry import Failure
from tests.suites.campaign.asking import Asker
from tests.suites.campaign.awaiting import resolve
from tests.suites.campaign.excuses import Excuse
from tests.suites.campaign.random_operations import (
    ALL_OPERATIONS,
    RETRYABLE_OPERATIONS,
    run_random_operations,
)

CoroutineFunction = Callable[..., Coroutine[Any, Any, Any]]

# The modes in which a handler can run. The values select a mode in `--focus`.
DECORATED = "record"  # under `@app.once`: the whole handler takes effect once
CLIENT_ONLY = "client"  # only with saferetry's client: each operation takes effect once

SYNC = "sync"
ASYNC = "async"

# Takes 1.5 s. A sleep in `$where` would take up to three times as long, because the server can
# evaluate a filter several times for one document.
_SLOW_ONE = {"body": "function() { sleep(1500); return 1 }", "args": [], "lang": "js"}
_SLOW_INCREMENT = [{"$set": {"times": {"$add": ["$times", {"$toInt": {"$function": _SLOW_ONE}}]}}}]


@dataclass(frozen=True, slots=True, kw_only=True)
class Handler:
    """A handler, where it can run, and how it may deviate from the reference run.

    Attributes:
        name: Selects the handler in `--focus`.
        function: Called as `function(shop, case, lines)`.
        apis: Whether sync workers, async workers or both can run it.
        modes: Whether it can run decorated, undecorated or both.
        may_fail_in: The modes in which it may raise. If decorated, it must then store nothing.
        may_omit_writes: Whether writes may be missing, because it does not see all of them through.
        may_write_later: Whether its tasks may still write after it has returned.
        is_hot: Whether it writes a document that it shares with other cases.
        before: Called as `before(shop, case)` before each delivery, outside the transaction.
        on_failure: The failure handler for `@app.once`, called with the shop and the `Failure`.
    """

    name: str
    function: CoroutineFunction
    apis: Sequence[str] = (SYNC, ASYNC)
    modes: Sequence[str] = (DECORATED, CLIENT_ONLY)
    may_fail_in: Sequence[str] = ()
    may_omit_writes: bool = False
    may_write_later: bool = False
    is_hot: bool = False
    before: CoroutineFunction | None = None
    on_failure: CoroutineFunction | None = None


HANDLERS: list[Handler] = []


def register(**attributes: Any) -> Callable[[CoroutineFunction], CoroutineFunction]:
    """Add the decorated function to `HANDLERS`, with the given `Handler` attributes."""

    def decorator(function: CoroutineFunction) -> CoroutineFunction:
        HANDLERS.append(Handler(name=function.__name__, function=function, **attributes))
        return function

    return decorator


class ServiceUnavailableError(Exception):
    """A transient error from an external service; the workers list it in `retry_on`."""


class Parcel(beanie.Document):
    """The model for the Beanie handler."""

    case: int
    lines: list[str]
    weight: int = 1


class Package(mongoengine.Document):
    """The model for the MongoEngine handler."""

    case = mongoengine.IntField()
    lines = mongoengine.ListField()
    weight = mongoengine.IntField(default=1)
    meta = {"auto_create_index": False}  # noqa: RUF012 - MongoEngine's convention


@dataclass(slots=True)
class Shop:
    """The handlers and their resources. Any undeclared attribute is a collection of `database`."""

    database: Any
    other_cluster: Any  # a collection in an unrelated deployment
    via_other_client: Any  # `database`, through a separate PyMongo client
    files: Any  # a GridFS bucket
    handler: Callable[[str], Callable[..., Any]]  # looks up a handler by name
    book: Callable[..., Any]  # a nested handler whose idempotency key is the order line
    sleep: Callable[[float], Any]
    rng: Callable[[], random.Random]  # returns the seeded generator of the current delivery
    asker: Asker | None  # only with saferetry
    # Reports the error of a call that began at a monotonic time, with its excuse if it has one.
    report_error: Callable[[BaseException, float, Excuse | None], None]
    under_faults: bool  # false in the reference run, which omits deliberate timeouts and errors
    is_sharded: bool

    def __getattr__(self, name: str) -> Any:
        return self.database[name]

    async def retry_forever(self, call: Callable[[], Any], excuse: Excuse | None = None) -> None:
        """Retry a call after any PyMongo error, as a naive application does."""
        while True:
            started = time.monotonic()
            try:
                await resolve(call())
                break
            except PyMongoError as exc:
                self.report_error(exc, started, excuse)
                await resolve(self.sleep(0.001))

    def count_in(self, hot_document: int, case: int, change: dict[str, Any] | None = None) -> Any:
        """Increment a shared counter, which lists its cases for the oracle."""
        update = (change or {"$inc": {"count": 1}}) | {"$push": {"cases": case}}
        return self.hot.update_one({"_id": hot_document}, update, upsert=True)

    @register(is_hot=True)
    async def counts_in_a_hot_document(self, case: int, lines: list[str]) -> Any:
        await resolve(self.orders.insert_one({"case": case}))
        await resolve(self.count_in(case // 200, case))
        return len(lines)

    @register(is_hot=True, modes=[DECORATED])
    async def counts_in_two_hot_documents(self, case: int, lines: list[str]) -> None:
        documents = [case // 200, -1 - case // 200]
        for document in documents if case % 2 else reversed(documents):
            await resolve(self.count_in(document, case))

    @register(is_hot=True, modes=[DECORATED])
    async def reads_and_sets_a_hot_document(self, case: int, lines: list[str]) -> None:
        change = None  # the reference run has no transaction, and would lose updates
        if self.under_faults:
            total = await resolve(self.hot.find_one({"_id": case // 200})) or {"count": 0}
            change = {"$set": {"count": total["count"] + 1}}
        await resolve(self.count_in(case // 200, case, change))
        await resolve(self.orders.insert_one({"case": case}))

    @register()
    async def uses_up_its_argument(self, case: int, lines: list[str]) -> Any:
        count = 0
        while lines:
            await resolve(self.lines.insert_one({"case": case, "line": lines.pop()}))
            count += 1
        return count

    @register()
    async def collects_in_memory(self, case: int, lines: list[str]) -> Any:
        documents = [{"case": case, "line": line} for line in lines]
        await resolve(self.orders.insert_one({"case": case}))
        order_count = await resolve(self.orders.count_documents({"case": case}))
        documents.append({"case": case, "orders": order_count})
        result = await resolve(self.lines.insert_many(documents))
        return len(result.inserted_ids)

    @register()
    async def does_nothing(self, case: int, lines: list[str]) -> None:
        await resolve(self.orders.find_one({"case": case}))

    @register()
    async def stores_a_file(self, case: int, lines: list[str]) -> None:
        await resolve(self.files.upload_from_stream_with_id(case, str(case), b"text" * 100))

    @register()
    async def makes_a_unique_document(self, case: int, lines: list[str]) -> Any:
        await resolve(self.unique.insert_one({"_id": f"only {case}", "case": case}))
        return case

    @register()
    async def skips_duplicates(self, case: int, lines: list[str]) -> Any:
        skipped = 0
        for line in [*lines, *lines, case]:
            try:
                await resolve(self.unique.insert_one({"_id": line, "case": case}))
            except DuplicateKeyError:
                skipped += 1
        return skipped

    @register()
    async def takes_the_next_free_number(self, case: int, lines: list[str]) -> None:
        number = case // 500 * 1000
        while True:
            try:
                await resolve(self.numbers.insert_one({"_id": number, "case": case}))
                break
            except DuplicateKeyError:
                number += 1

    @register()
    async def catches_everything(self, case: int, lines: list[str]) -> Any:
        for line in lines:
            with suppress(Exception):
                await resolve(self.lines.insert_one({"case": case, "line": line}))
        return len(lines)

    @register()
    async def loops_until_it_works(self, case: int, lines: list[str]) -> None:
        def insert(line):
            # Each attempt builds a new document, which gets a new _id.
            return self.lines.insert_one({"case": case, "line": line})

        for line in [*lines, case]:
            await self.retry_forever(partial(insert, line))

    @register(modes=[DECORATED])
    async def fails_halfway(self, case: int, lines: list[str]) -> None:
        await resolve(self.orders.insert_one({"case": case}))
        raise ValueError(case)

    async def store_failure(self, failure: Failure | int, _: None = None) -> str:
        """Store that a case failed. The reference run passes its number instead of a `Failure`."""
        case = failure if isinstance(failure, int) else failure.arguments["case"]
        await resolve(self.orders.insert_one({"case": case, "failed": True}))
        return "failed"

    @register(modes=[DECORATED], on_failure=store_failure)
    async def leaves_its_failure_to_another(self, case: int, lines: list[str]) -> str:
        if not self.under_faults:
            return await self.store_failure(case)
        await resolve(self.orders.insert_one({"case": case}))
        raise ValueError(case)

    @register(modes=[DECORATED])
    async def asks_a_service_that_may_be_closed(self, case: int, lines: list[str]) -> None:
        await resolve(self.orders.insert_one({"case": case}))
        if self.under_faults and self.rng().random() < 0.5:
            raise ServiceUnavailableError
        await resolve(self.lines.insert_one({"case": case}))

    @register()
    async def writes_what_cannot_be_stored(self, case: int, lines: list[str]) -> None:
        for document in ({"case": case, "shop": self}, {"case": case}, {"case": 2**80}):
            with suppress(InvalidDocument, OverflowError):
                await resolve(self.orders.insert_many([document]))

    # The client alone does not retry unordered inserts on servers before 5.0.
    @register(modes=[DECORATED], may_fail_in=[DECORATED])
    async def ignores_duplicates_in_bulk(self, case: int, lines: list[str]) -> None:
        documents = [{"_id": line, "case": case} for line in [case, *lines, *lines]]
        try:
            await resolve(self.unique.insert_many(documents, ordered=False))
        except BulkWriteError:
            await resolve(self.orders.insert_one({"case": case}))

    @register(modes=[DECORATED], may_fail_in=[DECORATED])
    async def ignores_what_is_refused(self, case: int, lines: list[str]) -> None:
        await resolve(self.orders.insert_one({"case": case}))
        with suppress(Exception):
            if case % 2:
                await resolve(self.database.command("ping"))
            else:
                await resolve(self.via_other_client.lines.insert_one({"case": case}))

    @register(may_omit_writes=True, may_fail_in=[CLIENT_ONLY])
    async def repeats_a_write_to_many(self, case: int, lines: list[str]) -> None:
        await resolve(self.orders.insert_many([{"case": case, "times": 1} for _ in range(3)]))
        await self.retry_forever(
            partial(self.orders.update_many, {"case": case}, {"$inc": {"times": 1}}),
            Excuse.UPDATE_MANY,
        )

    @register(modes=[CLIENT_ONLY])
    async def writes_for_longer_than_the_socket_waits(self, case: int, lines: list[str]) -> Any:
        await resolve(self.orders.insert_one({"case": case, "times": 1}))
        update = {"$inc": {"times": 1}}
        if self.under_faults and case % 5 == 0:
            update = _SLOW_INCREMENT
        result = await resolve(self.orders.update_one({"case": case}, update))
        return result.modified_count

    @register(may_fail_in=[DECORATED])
    async def gives_up_a_slow_read(self, case: int, lines: list[str]) -> None:
        await resolve(self.orders.insert_one({"case": case}))
        slow_query = {"case": case, "$where": "sleep(200) || true"}
        with suppress(ExecutionTimeout):
            await resolve(self.orders.find_one(slow_query, max_time_ms=20))
        await resolve(self.lines.insert_one({"case": case}))

    @register()
    async def writes_elsewhere(self, case: int, lines: list[str]) -> None:
        await resolve(self.orders.insert_one({"case": case}))
        await resolve(self.other_cluster.insert_one({"case": case}))
        await resolve(self.lines.insert_one({"case": case}))

    @register(modes=[DECORATED])
    async def reads_what_others_change(self, case: int, lines: list[str]) -> Any:
        prices = [await resolve(self.prices.find_one({"_id": "changing"})) for _ in range(3)]
        await resolve(
            self.orders.insert_one({"case": case, "is_one_price": prices[0] == prices[2]})
        )
        return prices[0] == prices[1]

    async def announce(self, case: int) -> None:
        """Write a document through another client; the handler that runs next must see it."""
        change = {"$set": {"text": "new"}}
        announced = self.via_other_client.announced
        while True:  # that client is PyMongo's, so its errors are not reported
            with suppress(PyMongoError):
                await resolve(announced.update_one({"_id": case}, change, upsert=True))
                return
            await resolve(self.sleep(0.001))

    @register(before=announce)
    async def reads_what_was_just_written(self, case: int, lines: list[str]) -> Any:
        await resolve(self.orders.insert_one({"case": case}))
        return await resolve(self.announced.find_one({"_id": case})) is not None

    @register(modes=[DECORATED])
    async def looks_whether_it_ran(self, case: int, lines: list[str]) -> str | None:
        if await resolve(self.orders.find_one({"case": case})):
            return None
        await resolve(self.orders.insert_one({"case": case}))
        return "receipt"

    @register(modes=[DECORATED])
    async def calls_another_handler(self, case: int, lines: list[str]) -> list[str]:
        await resolve(self.orders.insert_one({"case": case}))
        return [await resolve(self.book(case, line)) for line in [*lines, *lines]]

    @register()
    async def calls_itself(self, case: int, lines: list[str]) -> Any:
        if not lines:
            return 0
        await resolve(self.lines.insert_one({"case": case, "line": lines[0]}))
        return 1 + await resolve(self.handler("calls_itself")(case, lines[1:]))

    @register(modes=[DECORATED])
    async def writes_while_it_reads(self, case: int, lines: list[str]) -> None:
        await resolve(self.orders.insert_many([{"case": case, "n": n} for n in range(5)]))
        cursor = self.orders.find({"case": case}, batch_size=2).sort("n", 1)
        # The last document is never read, so the cursor stays open.
        for _ in range(4):
            order = await resolve(cursor.next())
            await resolve(self.lines.insert_one({"case": case, "n": order["n"]}))

    @register(apis=[SYNC])
    async def uses_mongoengine(self, case: int, lines: list[str]) -> Any:
        package = Package(case=case, lines=lines).save()
        package.lines.append("last")
        package.save()
        Package.objects(case=case).update_one(inc__weight=1)
        return [package.weight for package in Package.objects(case=case)]

    @register(apis=[ASYNC])
    async def uses_beanie(self, case: int, lines: list[str]) -> Any:
        parcel = await Parcel(case=case, lines=lines).insert()
        parcel.lines.append("last")
        await parcel.save()
        await parcel.inc({Parcel.weight: 1})
        return [parcel.weight for parcel in await Parcel.find(Parcel.case == case).to_list()]

    @register(apis=[SYNC])
    async def writes_from_a_pool(self, case: int, lines: list[str]) -> Any:
        with ThreadPoolExecutor(2) as pool:
            documents = [{"case": case, "line": line} for line in lines]
            writes = [
                pool.submit(copy_context().run, self.lines.insert_one, document)
                for document in documents
            ]
        return len([write.result().inserted_id for write in writes])

    @register(apis=[ASYNC])
    async def gathers(self, case: int, lines: list[str]) -> Any:
        writes = [self.lines.insert_one({"case": case, "line": line}) for line in [*lines, case]]
        return len(await asyncio.gather(*writes))

    @register(apis=[ASYNC])
    async def groups_and_shields(self, case: int, lines: list[str]) -> None:
        async with asyncio.TaskGroup() as group:
            for line in lines:
                group.create_task(self.lines.insert_one({"case": case, "line": line}))
        await asyncio.shield(self.orders.insert_one({"case": case}))
        await asyncio.wait_for(self.orders.insert_one({"case": case}), 60)

    @register(apis=[ASYNC], modes=[DECORATED], may_write_later=True)
    async def leaves_while_others_write(self, case: int, lines: list[str]) -> None:
        writes = [
            asyncio.create_task(self.lines.insert_one({"case": case, "line": line}))
            for line in [*lines, case]
        ]
        if not self.under_faults:
            await asyncio.gather(*writes)
        elif case % 2:
            await asyncio.gather(writes[0])

    @register(apis=[ASYNC], modes=[DECORATED], may_fail_in=[DECORATED])
    async def writes_again_after_a_timeout(self, case: int, lines: list[str]) -> None:
        for line in [*lines, case]:
            timeout = random.Random(str(line)).random() / 100 if self.under_faults else None
            try:
                async with asyncio.timeout(timeout):
                    await self.lines.insert_one({"case": case, "line": line})
            except TimeoutError:
                await self.lines.insert_one({"case": case, "line": line})

    @register(apis=[ASYNC], modes=[DECORATED], may_fail_in=[DECORATED], may_omit_writes=True)
    async def stops_waiting(self, case: int, lines: list[str]) -> None:
        timeout = random.Random(case).random() / 100 if self.under_faults else None
        try:
            async with asyncio.timeout(timeout):
                for line in [*lines, case]:
                    await self.lines.insert_one({"case": case, "line": line})
        except TimeoutError:
            await self.orders.find_one({"case": case})

    @register()
    async def makes_random_calls(self, case: int, lines: list[str]) -> list[Any]:
        return await run_random_operations(RETRYABLE_OPERATIONS, self.calls, case)

    @register(modes=[DECORATED])
    async def makes_any_calls(self, case: int, lines: list[str]) -> list[Any]:
        return await run_random_operations(ALL_OPERATIONS, self.calls, case)

    @register(modes=[CLIENT_ONLY])
    async def asks_what_has_happened(self, case: int, lines: list[str]) -> None:
        if self.asker:
            await self.asker.write(case)

    @register()
    async def updates_many_by_id(self, case: int, lines: list[str]) -> Any:
        """Count as an ODM does. Through mongos, the client resends only `update_one`."""
        update = self.orders.update_one if self.is_sharded else self.orders.update_many
        query = {"_id": f"counter {case}", "case": case}
        counts = []
        for line in [*lines, case]:
            change = {"$inc": {"times": 1}, "$push": {"lines": line}}
            counts.append((await resolve(update(query, change, upsert=True))).modified_count)
        return counts


async def book(shop: Shop, case: int, line: str) -> str:
    """Store one order line. Other handlers call this as a nested handler, through `Shop.book`."""
    await resolve(shop.lines.insert_one({"case": case, "line": line}))
    return f"booked {line}"
