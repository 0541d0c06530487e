"""The advice about operations that cannot be protected keeps the data exact."""

import asyncio
from datetime import UTC, datetime

import pytest
from pymongo.errors import DuplicateKeyError, OperationFailure

from saferetry.errors import TransactionUsageError
from saferetry.testing import lose_reply
from tests.support import fail_command
from tests.support.driving import done
from tests.support.handlers import HandlerError
from tests.support.service import async_only


async def deliver_with_rerun(service, work):
    """Deliver a call twice. Its first attempt is rolled back at its end, as after a conflict."""
    failures = [HandlerError()]

    @service.once(retry_on=HandlerError)
    async def edited(key):
        await work(key)
        if failures:
            raise failures.pop()

    for _ in range(2):
        await done(edited("order-1"))


async def test_a_second_client_is_replaced_by_that_of_the_app(service):
    client = service.api.client(service.proxy.uri())

    async def book(key):
        await service.insert(key, paid=0)
        await done(client[service.db.name].c.update_one({"_id": key}, {"$inc": {"paid": 1}}))

    with pytest.raises(TransactionUsageError, match=r": use the app's own client.*would miss"):
        await done(service.once()(book)("order-1"))

    client = service.client
    await deliver_with_rerun(service, book)
    assert service.stored("paid") == [1]


async def test_the_handler_writes_what_merge_would(service):
    @service.once()
    async def merge(key):
        await service.insert(key)
        await done(service.db.c.aggregate([{"$project": {"_id": 1}}, {"$merge": "report"}]))

    with pytest.raises(TransactionUsageError, match=": write the pipeline's results yourself"):
        await done(merge("order-1"))

    async def write_results(key):
        await service.insert(key)
        cursor = await done(service.db.c.aggregate([{"$project": {"_id": 1}}]))
        await done(service.db.report.insert_many(await done(cursor.to_list())))

    await deliver_with_rerun(service, write_results)
    assert service.stored(collection="report") == ["order-1"]


async def test_a_time_series_is_replaced_by_an_ordinary_collection(service):
    service.plain_db.create_collection("series", timeseries={"timeField": "at"})
    collection = service.db.series

    async def measure(key):
        await done(collection.insert_one({"at": datetime.now(UTC), "order": key}))

    with pytest.raises(OperationFailure, match=": write only to ordinary collections"):
        await done(service.once()(measure)("order-1"))

    collection = service.db.c
    await deliver_with_rerun(service, measure)
    assert service.stored("order") == ["order-1"]
    assert service.stored(collection="series") == []


@async_only
async def test_the_handler_waits_for_its_task(service, caplog):
    may_write = asyncio.Event()
    tasks = []

    async def audit(key):
        await may_write.wait()
        await service.db.c.insert_one({"order": key})

    @service.once()
    async def leave_task(key):
        tasks.append(asyncio.create_task(audit(key)))
        raise HandlerError

    with pytest.raises(HandlerError):
        await leave_task("order-1")
    may_write.set()
    with pytest.raises(TransactionUsageError, match=": let it wait for its tasks"):
        await tasks[0]
    assert "are refused. Let the handler wait for it" in caplog.text

    async def wait_for_task(key):
        await asyncio.create_task(audit(key))

    await deliver_with_rerun(service, wait_for_task)
    assert service.stored("order") == ["order-1"]


async def test_an_upsert_replaces_a_caught_duplicate_key(service, caplog, monkeypatch):
    monkeypatch.setattr("saferetry._engine.transaction.replay.log._WARN_AT_REJECTIONS", 2)

    @service.once()
    async def catch(key):
        for customer in ["ada"] * 3:
            try:
                await service.insert(customer)
            except DuplicateKeyError:
                continue
            await done(service.db.gifts.insert_one({"to": customer}))

    await done(catch("order-0"))
    assert "test whether upserted_id is None" in caplog.text

    async def upsert(key):
        for customer in ("ada", "bob", "bob"):
            update = {"$setOnInsert": {"points": 0}}
            result = await done(service.db.c.update_one({"_id": customer}, update, upsert=True))
            if result.upserted_id is None:
                continue
            await done(service.db.gifts.insert_one({"to": customer}))

    await deliver_with_rerun(service, upsert)
    assert service.stored("to", "gifts") == ["ada", "bob"]


async def test_a_large_call_is_divided_into_calls_with_their_own_keys(service):
    @service.once(same=())
    async def load(key, rows):
        await done(service.db.c.insert_many({"row": row} for row in rows))

    too_large = fail_command(
        service.plain_db.client,
        app_name=service.app.name,
        commands=["insert"],
        times=1,
        errorCode=388,
    )
    with too_large, pytest.raises(OperationFailure, match="each with its own key"):
        await done(load("job-1", [0, 1, 2, 3]))

    for start in (0, 2, 0, 2):
        await done(load(("job-1", start), [start, start + 1]))
    assert service.stored("row") == [0, 1, 2, 3]


async def test_retryable_writes_are_turned_on_for_mongodb_itself(service, caplog):
    service.connect(retryWrites="false")
    assert "Remove it, unless the server only imitates MongoDB" in caplog.text

    service.connect()
    with lose_reply(service.client):
        await done(service.db.c.update_one({"_id": 1}, {"$inc": {"sold": 1}}, upsert=True))
    assert service.stored("sold") == [1]
