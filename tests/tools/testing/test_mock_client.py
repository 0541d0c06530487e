"""`MockClient` runs handlers as a server does, and adapts mongomock to PyMongo's arguments."""

from __future__ import annotations

import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

import pytest
from bson.codec_options import CodecOptions
from pymongo import DeleteOne, InsertOne, ReplaceOne, UpdateOne
from pymongo.errors import DuplicateKeyError, OperationFailure, PyMongoError
from pymongo.write_concern import WriteConcern

from saferetry import App, MongoClient, Settings
from saferetry.errors import ConfigurationError
from saferetry.testing import AsyncMockClient, MockClient
from tests.support.clock import stopped_clock
from tests.support.driving import done
from tests.tools.testing.conftest import Shop


async def order(shop: Shop) -> Any:
    await done(shop.db.c.insert_one({"n": 1}))
    await done(shop.db.c.update_one({"_id": 0}, {"$inc": {"left": -1}}))
    return {"id": uuid.UUID(int=7), "at": datetime(2026, 1, 2, tzinfo=UTC), "lines": (1, 2)}


async def change_nothing(shop: Shop) -> Any:
    await done(shop.db.c.update_one({"_id": 99}, {"$set": {"x": 1}}))


async def fail(shop: Shop) -> Any:
    await order(shop)
    await done(shop.db.c.delete_one({"_id": 0}))
    await done(shop.db.other.find_one_and_update({"_id": 5}, {"$set": {"x": 1}}, upsert=True))
    raise LookupError


async def fail_transiently(shop: Shop) -> Any:
    await order(shop)
    if shop.attempts < 3:
        raise TimeoutError


async def catch_duplicate_key(shop: Shop) -> Any:
    try:
        await done(shop.db.c.insert_one({"_id": 0}))
    except DuplicateKeyError:
        await done(shop.db.c.insert_one({"_id": 1}))


async def swallow_an_error(shop: Shop) -> Any:
    await order(shop)
    try:
        await done(shop.db.c.insert_many([{"_id": 0}]))
    except PyMongoError:
        return "fine"


async def create_index(shop: Shop) -> Any:
    await order(shop)
    await done(shop.db.c.create_index("n"))


async def drop_a_collection(shop: Shop) -> Any:
    await order(shop)
    await done(shop.db.c.drop())


async def return_an_object(shop: Shop) -> Any:
    await order(shop)
    return object()


async def call_nested_handler(shop: Shop, last: str = "b") -> Any:
    @shop.once(name="inner")
    async def inner(key: str) -> Any:
        await done(shop.db.c.insert_one({"inner": key}))
        return {"a": 1, "b": 2}[key]

    try:
        return [await done(inner("a")), await done(inner("a")), await done(inner(last))]
    except LookupError:
        return "partly done"


async def call_failing_nested_handler(shop: Shop) -> Any:
    return await call_nested_handler(shop, "c")


async def observe_outcomes(shop: Shop, work: Any, *, is_handled: bool) -> list[Any]:
    """Call a handler twice, then reuse its idempotency key with different arguments.

    Returns:
        The outcome of each call, followed by the contents of the database.
    """

    async def handle(key: str, amount: int) -> Any:
        shop.attempts += 1
        return await work(shop)

    async def on_failure(failure: Any) -> None:
        if not isinstance(failure.exception, LookupError):
            await done(
                shop.db.failures.insert_one(
                    {"key": failure.key, "why": type(failure.exception).__name__}
                )
            )

    await done(shop.db.c.insert_one({"_id": 0, "left": 10}))
    handler = shop.once(
        retry_on=TimeoutError, on_failure=shop.api.function(on_failure) if is_handled else None
    )(handle)
    outcomes: list[Any] = []
    for amount in (0, 0, 5):
        try:
            outcomes.append(await done(handler("k", amount)))
        except Exception as exc:  # noqa: BLE001 - the error type is part of the outcome
            outcomes.append(type(exc))
    for name in ("c", "other", "failures"):
        documents = await done(shop.db[name].find({}, {"_id": 0}).to_list())
        outcomes.append(sorted(map(repr, documents)))
    records = await done(shop.db.saferetry_records.find().to_list())
    return [
        *outcomes,
        [
            (record["_id"]["handler"], record["_id"]["key"], record["arguments"])
            for record in records
        ],
    ]


HANDLER_BODIES = [
    order,
    change_nothing,
    fail,
    fail_transiently,
    catch_duplicate_key,
    swallow_an_error,
    create_index,
    drop_a_collection,
    return_an_object,
    call_nested_handler,
    call_failing_nested_handler,
]


@pytest.mark.parametrize("is_handled", [False, True])
@pytest.mark.parametrize("work", HANDLER_BODIES)
async def test_handler_has_the_same_outcome_in_memory_and_on_a_server(
    in_memory: Shop, on_server: Shop, work: Any, is_handled: bool
) -> None:
    expected = await observe_outcomes(on_server, work, is_handled=is_handled)
    with stopped_clock():
        assert await observe_outcomes(in_memory, work, is_handled=is_handled) == expected


CALLS = [
    (lambda c: c.insert_many([{"_id": 2}, {"_id": 3}], comment="x"), [1, 2, 3]),
    (
        lambda c: c.update_one(
            {"_id": 2}, {"$set": {"a": 1}}, upsert=True, comment="x", hint="_id_", let=None
        ),
        [1, 2],
    ),
    (lambda c: c.delete_one({"_id": 1}, comment="x"), []),
    (
        lambda c: c.bulk_write(
            [InsertOne({"_id": 2}), UpdateOne({"_id": 2}, {"$inc": {"a": 1}})], comment="x"
        ),
        [1, 2],
    ),
    (
        lambda c: c.bulk_write(
            [ReplaceOne({"_id": 3}, {}, upsert=True), DeleteOne({"_id": 1})], session=None
        ),
        [3],
    ),
    (lambda c: c.distinct("_id", maxTimeMS=100, comment="x"), [1]),
]


@pytest.mark.parametrize(("call", "expected_ids"), CALLS)
async def test_arguments_that_mongomock_rejects_are_ignored(
    in_memory: Shop, call: Any, expected_ids: list[Any]
) -> None:
    await done(in_memory.db.c.insert_one({"_id": 1}))
    await done(call(in_memory.db.with_options(write_concern=WriteConcern("majority")).c))
    assert [
        document["_id"] for document in await done(in_memory.db.c.find(comment="x").to_list())
    ] == expected_ids


def test_mock_client_is_an_instance_of_the_saferetry_client() -> None:
    with MockClient() as client:
        assert isinstance(client, MongoClient)
        assert client.shop.client is client
        assert (
            client.shop.get_collection("c", codec_options=CodecOptions(tz_aware=True)).full_name
            == "shop.c"
        )


async def test_async_mock_cursors_behave_as_in_pymongo() -> None:
    async with AsyncMockClient() as client:
        await client.shop.c.insert_many([{"_id": number} for number in range(4)])
        cursor = client.shop.c.find().sort("_id", -1).limit(3)
        assert await cursor.to_list(1) == [{"_id": 3}]
        assert [document async for document in cursor] == [{"_id": 2}, {"_id": 1}]
        assert [
            document async for document in await client.shop.c.aggregate([{"$count": "n"}])
        ] == [{"n": 4}]
        assert [index["name"] async for index in await client.shop.c.list_indexes()] == ["_id_"]


def test_mock_client_can_replace_the_client_after_handlers_are_decorated() -> None:
    with MongoClient[Any]("mongodb://127.0.0.1:1/shop", connect=False) as real:
        app = App("replaced-client", real)
        handle = app.once(key="key")(lambda key: app.client.shop.c.insert_one({"key": key}))
        app.client = MockClient()
        handle("k")
        handle("k")
        assert app.client.shop.c.count_documents({}) == 1


def test_async_handler_on_a_sync_client_is_rejected_at_decoration() -> None:
    with pytest.raises(ConfigurationError, match="AsyncMongoClient"):

        @App("sync-client", MockClient()).once(key="key")
        async def handle(key: str) -> None: ...


async def test_concurrent_calls_take_effect_once_per_key(in_memory: Shop) -> None:
    @in_memory.once()
    async def handle(key: int) -> None:
        before = await done(in_memory.db.c.find_one({"_id": 0})) or {"n": 0}
        await done(in_memory.db.c.replace_one({"_id": 0}, {"n": before["n"] + 1}, upsert=True))

    async def deliver(number: int) -> None:
        await done(handle(number % 5))

    await in_memory.api.run_concurrently(deliver, 20)
    assert await done(in_memory.db.c.find_one({})) == {"_id": 0, "n": 5}


def test_waiting_for_a_handler_in_another_thread_reports_the_deadlock() -> None:
    app = App("waits", MockClient())
    app.client._saferetry.settings = Settings(handler_retry_ms=5)
    inner = app.once(key="key", name="inner")(lambda key: None)

    @app.once(key="key")
    def handle(key: str) -> None:
        with ThreadPoolExecutor(1) as pool:
            pool.submit(inner, key).result()

    with pytest.raises(OperationFailure, match="in a thread"):
        handle("k")


@pytest.mark.parametrize(
    "write",
    [lambda c: c.insert_one({"_id": 1}), lambda c: c.update_one({}, {"$set": {"paid": True}})],
    ids=["rejected insert", "update without a change"],
)
async def test_write_that_changes_nothing_uses_the_key_as_on_a_server(in_memory, on_server, write):
    async def attempts_on(shop):
        @shop.once()
        async def pay(key):
            shop.attempts += 1
            with suppress(DuplicateKeyError):
                await done(write(shop.db.orders))

        await done(shop.db.orders.insert_one({"_id": 1, "paid": True}))
        for _ in range(2):
            await done(pay("k"))
        return shop.attempts

    assert await attempts_on(in_memory) == await attempts_on(on_server) == 1
