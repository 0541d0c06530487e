"""The order in which shards answer does not make a replay differ."""

from collections.abc import Callable
from contextlib import ExitStack
from contextvars import Context
from typing import Any

import pytest
from pymongo import UpdateOne
from pymongo.errors import BulkWriteError, DuplicateKeyError

from tests.support.driving import done
from tests.support.failpoints import failpoint

pytestmark = pytest.mark.slow  # keeps a sharded cluster busy, or waits for it

STATEMENTS: dict[str, Callable[[Any], Any]] = {
    "find": lambda c: c.find({"k": {"$in": [1, 101]}}).to_list(),
    "several batches": lambda c: c.find().to_list(),
    "bulk_write": lambda c: c.bulk_write(
        [UpdateOne({"k": k}, {"$set": {"n": 1}}, upsert=True) for k in (-1, 300, -2, 301)],
        ordered=False,
    ),
}


@pytest.fixture(autouse=True)
def documents(service, shard) -> None:
    shard("c")
    service.plain_db.c.insert_many({"_id": k, "k": k} for k in range(200))


@pytest.mark.parametrize("statement", STATEMENTS.values(), ids=STATEMENTS)
async def test_statement_over_both_shards_needs_one_attempt(service, statement):
    @service.once()
    async def handle(key: str) -> None:
        await done(statement(service.db.c))
        for k in range(96, 104):
            await service.insert(f"new {k}", k=k)
            with pytest.raises(DuplicateKeyError):
                await service.insert(k, k=k)

    await done(handle("k"))
    assert service.runs == 1
    assert service.plain_db.c.count_documents({"_id": {"$type": "string"}}) == 8


async def test_unordered_bulk_reports_only_its_duplicates(service):
    @service.once()
    async def handle(key: str) -> list[int]:
        documents = [{"_id": k, "k": k} for k in (-1, 300, 1, 101, -2, 301)]
        with pytest.raises(BulkWriteError) as caught:
            await done(service.db.c.insert_many(documents, ordered=False))
        return [error["index"] for error in caught.value.details["writeErrors"]]

    assert await done(handle("k")) == [2, 3]
    assert len(service.stored()) == 204


async def test_many_duplicates_on_both_shards_are_found_in_chunks(service):
    keys = [k for n in range(60) for k in (-1 - n, 3 * n, 300 + n)]

    @service.once()
    async def handle(key: str) -> list[int]:
        with pytest.raises(BulkWriteError) as caught:
            await done(service.db.c.insert_many([{"_id": k, "k": k} for k in keys], ordered=False))
        assert caught.value.details["nInserted"] == 120
        return [error["index"] for error in caught.value.details["writeErrors"]]

    assert await done(handle("k")) == list(range(1, 180, 3))
    assert len(service.stored()) == 320
    sent = sum(len(command["documents"]) for command in service.log.commands("insert"))
    assert sent < 20 * len(keys)  # it is 100 times if the whole bulk write is resent


async def test_replays_leave_no_cursor_on_the_shards(service, admin):
    def idle_cursors() -> list[Any]:
        match = {"type": "idleCursor", "ns": service.db.c.full_name}
        stages = [{"$currentOp": {"idleCursors": True, "allUsers": True}}, {"$match": match}]
        return admin.admin.aggregate(stages).to_list()

    @service.once()
    async def handle(key: str) -> int:
        cursor = service.db.c.find().sort("k").batch_size(2)
        await done(cursor.next())
        assert Context().run(idle_cursors)
        with pytest.raises(DuplicateKeyError):
            await service.insert(1, k=1)
        return len(await done(cursor.to_list()))

    assert await done(handle("k")) == 199
    await service.wait_until(lambda: not idle_cursors())


async def test_changed_document_of_an_unsorted_read_reruns_the_handler(service):
    @service.once()
    async def handle(key: str) -> int:
        documents = await done(service.db.c.find().to_list())
        with pytest.raises(DuplicateKeyError):
            await service.insert(1, k=1)
        Context().run(service.plain_db.c.update_one, {"k": 150}, {"$set": {"n": 1}})
        await service.insert("new", k=1)
        return sum(document.get("n", 0) for document in documents)

    assert await done(handle("k")) == 1


async def test_partial_read_is_repeated_until_the_same_shard_answers_first(service, cluster):
    def slow(shard: str, milliseconds: int, times: int | None = None) -> Any:
        data = {
            "failCommands": ["find"],
            "failInternalCommands": True,
            "namespace": service.plain_db.c.full_name,
            "blockConnection": True,
            "blockTimeMS": milliseconds,
        }
        return failpoint(cluster.shard_admins[shard], "failCommand", data, times=times)

    @service.once()
    async def handle(key: str) -> None:
        first, second = "ab" if (await done(service.db.c.find_one()))["k"] < 100 else "ba"
        with pytest.raises(DuplicateKeyError):
            await service.insert(1, k=1)
        Context().run(delays.enter_context, slow(first, 400, times=1))
        Context().run(delays.enter_context, slow(second, 100))
        await service.insert("new", k=1)

    with ExitStack() as delays:
        await done(handle("k"))
    assert service.runs == 1
