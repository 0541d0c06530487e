"""What the supported PyMongo versions send without `_retry_internal` or the bound session."""

import ast
import asyncio
from contextlib import nullcontext
from contextvars import Context
from pathlib import Path

import pymongo
import pytest
from pymongo import InsertOne, WriteConcern
from pymongo.errors import InvalidOperation

from saferetry import Settings
from saferetry._client.driver import bypass
from saferetry.errors import TransactionUsageError
from tests.support.driving import done
from tests.support.service import async_only

pytestmark = pytest.mark.both_runners

# The driver's ways to get a connection.
CHECKOUTS = {"checkout", "_checkout", "_conn_for_reads", "_conn_for_writes", "_conn_from_server"}
# What runs only below `_retry_internal`.
DISPATCHED = {"_ClientConnectionRetryable", "_ClientCheckout"}


def test_every_path_of_the_driver_to_a_connection_has_a_decision():
    paths = {
        (owner.name, method.name)
        for file in (Path(pymongo.__file__).parent / "synchronous").glob("*.py")
        for owner in ast.parse(file.read_text()).body
        if isinstance(owner, ast.ClassDef) and owner.name not in DISPATCHED
        for method in owner.body
        if isinstance(method, ast.FunctionDef) and method.name not in CHECKOUTS
        if any(getattr(node, "attr", None) in CHECKOUTS for node in ast.walk(method))
    }
    assert ("MongoClient", "_kill_cursors") in paths
    undecided = {
        (owner, method)
        for owner, method in paths
        if f"`{method}`" not in bypass.__doc__ and f"`{owner}.{method}`" not in bypass.__doc__
    }
    assert undecided == set()


@pytest.fixture
def source(service):
    service.plain_db.source.insert_many([{"_id": number} for number in range(10)])
    return service.db.source


def open_cursors(service):
    stages = [
        {"$currentOp": {"idleCursors": True}},
        {"$match": {"type": "idleCursor", "ns": f"{service.plain_db.name}.source"}},
    ]
    return Context().run(lambda: service.plain_db.client.admin.aggregate(stages).to_list())


@async_only
async def test_cursor_is_closed_while_another_task_inserts(service, source):
    async def on_failure(*_) -> str:
        return "failed"

    @service.once(on_failure=on_failure)
    async def handle(key: int) -> str:
        cursor = source.find(batch_size=2)
        await cursor.next()
        await asyncio.gather(service.insert(key), cursor.close())
        return "done"

    assert await service.call_concurrently(handle, *range(20)) == ["done"] * 20
    assert sorted(service.stored()) == list(range(20))
    assert not any("killCursors" in command for command in service.log.commands("insert"))
    assert not any("insert" in command for command in service.log.commands("killCursors"))


@pytest.mark.parametrize("method", ["find", "aggregate"])
async def test_closed_cursor_is_killed_beside_the_open_transaction(service, source, method):
    @service.once()
    async def handle(key: str) -> None:
        if method == "find":
            cursor = source.find(batch_size=2)
        else:
            cursor = await done(source.aggregate([], batchSize=2))
        await done(cursor.next())
        await service.insert("before")
        assert open_cursors(service)
        await done(cursor.close())
        await service.wait_until(lambda: not open_cursors(service))
        await service.insert("after")

    await done(handle("k"))
    assert service.stored() == ["after", "before"]
    [command] = service.log.commands("killCursors")
    assert not command.keys() & {"lsid", "insert"}
    assert len({each["txnNumber"] for each in service.log.commands("insert")}) == 1


@pytest.mark.parametrize("is_explicit", [False, True])
async def test_cursor_from_before_the_call_can_be_used_and_closed(service, source, is_explicit):
    session = service.client.start_session() if is_explicit else None
    cursor = source.find(batch_size=2, session=session)
    await done(cursor.next())

    @service.once()
    async def handle(key: str) -> int:
        await service.insert(len(await done(cursor.to_list(4))))
        distinct = await done(cursor.distinct("_id"))
        await done(cursor.close())
        return len(distinct)

    assert await done(handle("k")) == 10
    assert service.stored() == [4]
    assert not open_cursors(service)


@pytest.mark.parametrize("method", ["insert_one", "insert_many", "bulk_write"])
@pytest.mark.parametrize("fails", [False, True])
async def test_unacknowledged_write_is_part_of_the_transaction(service, method, fails):
    unacknowledged = WriteConcern(0)
    collection = service.db.get_collection("c", write_concern=unacknowledged)
    request = InsertOne({"_id": 1}, namespace=collection.full_name)
    write = {
        "insert_one": lambda: collection.insert_one({"_id": 1}),
        "insert_many": lambda: collection.insert_many([{"_id": 1}], ordered=False),
        "bulk_write": lambda: service.client.bulk_write(
            [request], ordered=False, write_concern=unacknowledged
        ),
    }[method]

    @service.once()
    async def handle(key: str) -> None:
        await done(write())
        if fails:
            raise KeyError(key)

    if method == "bulk_write" and service.plain_db.client.server_info()["versionArray"] < [8]:
        with pytest.raises(InvalidOperation, match=r"8\.0"):
            await done(handle("k"))
        return
    with pytest.raises(KeyError) if fails else nullcontext():
        await done(handle("k"))
    assert service.log.commands("insert", "bulkWrite")[0]["autocommit"] is False
    assert service.stored() == ([] if fails else [1])


async def test_unacknowledged_bulk_write_of_another_client_is_refused(service):
    other = service.api.plain_client(service.proxy.uri(), w=0)
    request = InsertOne({}, namespace=service.db.c.full_name)

    @service.once()
    async def handle(key: str) -> None:
        await done(other.bulk_write([request], ordered=False))

    with pytest.raises(TransactionUsageError, match="another client"):
        await done(handle("k"))


@pytest.mark.parametrize("ordered", [False, True])
async def test_unacknowledged_bulk_write_outside_a_handler_is_sent(service, ordered):
    collection = service.db.get_collection("c", write_concern=WriteConcern(0))
    await done(collection.insert_many([{"_id": 1}, {"_id": 2}], ordered=ordered))
    await service.wait_until(lambda: service.stored() == [1, 2])


async def test_disabled_client_sends_retryable_writes(service):
    client = service.api.client(service.proxy.uri(), service.log, saferetry=Settings(disabled=True))
    await done(client[service.plain_db.name].c.insert_one({}))
    assert "txnNumber" in service.log.commands("insert")[0]
