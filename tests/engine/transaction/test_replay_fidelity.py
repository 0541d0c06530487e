"""A replay repeats the original bytes in few commands, and compares what the handler saw."""

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from typing import Any

import bson
import pytest
from bson.codec_options import CodecOptions, TypeRegistry
from bson.raw_bson import RawBSONDocument
from pymongo import UpdateOne
from pymongo.errors import BulkWriteError, DuplicateKeyError

from saferetry._engine.transaction.replay.order import order_of
from tests.support.driving import done
from tests.support.elections import hold_election
from tests.support.service import Service

ITERABLES = CodecOptions[dict[str, Any]](type_registry=TypeRegistry(fallback_encoder=list))
WRITES: dict[str, Callable[[Any, Any], Any]] = {
    "insert_one": lambda c, value: c.insert_one({"v": value}),
    "insert_many": lambda c, value: c.insert_many([{"v": value}]),
    "update_one": lambda c, value: c.update_one({"n": 1}, {"$set": {"v": value}}, upsert=True),
    "find_one_and_replace": lambda c, value: c.find_one_and_replace(
        {"n": 1}, {"v": value}, upsert=True
    ),
    "let": lambda c, value: c.bulk_write(
        [UpdateOne({"n": 1}, [{"$set": {"v": "$$v"}}], upsert=True)], let={"v": value}
    ),
}


@pytest.fixture(autouse=True)
def taken_id(service) -> None:
    service.plain_db.taken.insert_one({"_id": 1})


async def force_replay(service: Service) -> None:
    with pytest.raises(DuplicateKeyError):
        await service.insert(1, "taken")


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
async def test_custom_values_are_replayed_as_first_encoded(service, write):
    @service.once()
    async def handle(key: str) -> None:
        changed = deque([1])
        await done(write(service.db.get_collection("c", ITERABLES), [changed, iter([2])]))
        changed.append(9)
        await force_replay(service)

    await done(handle("k"))
    assert service.stored("v") == [[[1], [2]]]


async def test_custom_values_in_queries_are_replayed_as_first_encoded(service):
    @service.once()
    async def handle(key: str) -> None:
        taken = service.db.get_collection("taken", ITERABLES)
        ids = deque([1])
        query = {"_id": {"$in": ids}}
        await done(taken.find_one(query))
        await done(taken.aggregate([{"$match": query}]))
        await done(taken.count_documents(query))
        await done(taken.distinct("_id", query))
        ids.clear()
        await force_replay(service)
        await service.insert(1)

    await done(handle("k"))
    assert service.runs == 1


async def test_raw_documents_keep_their_generated_ids(service):
    @service.once()
    async def handle(key: str) -> Any:
        raw = RawBSONDocument(bson.encode({"n": 1}))
        await done(service.db.c.insert_one(raw))
        await done(service.db.c.insert_many([raw]))
        documents = await done(service.db.c.find().to_list())
        await force_replay(service)
        return documents

    assert await done(handle("k")) == list(service.plain_db.c.find())


@pytest.mark.usefixtures("driven_clock")  # a statement that seems slow adds a record lookup
async def test_commands_grow_linearly_with_caught_duplicates(service, caplog):
    service.plain_db.c.insert_many({"_id": number} for number in range(0, 60, 2))

    @service.once()
    async def handle(key: str) -> None:
        for number in range(60):
            with suppress(DuplicateKeyError):
                await service.insert(number)
                await done(service.db.taken.update_one({}, {"$inc": {"n": 1}}))

    await done(handle("k"))
    assert len(service.stored()) == 60
    assert service.stored("n", "taken") == [30]
    assert service.log.sends() < 4 * 60
    assert sum("upsert" in message for message in caplog.messages) == 1


async def test_merged_replay_notices_changes_that_cancel_out(service):
    service.plain_db.c.insert_one({"_id": 1})

    @service.once()
    async def handle(key: str) -> list[int]:
        results = [await done(service.db.c.delete_one({"_id": n})) for n in (1, 2)]
        await force_replay(service)
        if service.runs == 1:
            Context().run(service.plain_db.c.delete_one, {"_id": 1})
            Context().run(service.plain_db.c.insert_one, {"_id": 2})
        return [result.deleted_count for result in results]

    assert await done(handle("k")) == [0, 1]


async def test_changed_order_of_a_sorted_read_reruns_the_handler(service):
    service.plain_db.c.insert_many({"_id": n, "rank": n} for n in (1, 2))

    @service.once()
    async def handle(key: str) -> list[int]:
        cursor = await done(service.db.c.aggregate([{"$sort": {"rank": 1}}, {"$unset": "rank"}]))
        await force_replay(service)
        Context().run(service.plain_db.c.update_one, {"_id": 1}, {"$set": {"rank": 3}})
        await service.insert(2, "taken")
        return [document["_id"] for document in await done(cursor.to_list())]

    assert await done(handle("k")) == [2, 1]


async def test_order_of_groups_is_not_compared(service):
    service.plain_db.c.insert_many({"n": n} for n in range(50))

    @service.once()
    async def handle(key: str) -> None:
        cursor = await done(service.db.c.aggregate([{"$group": {"_id": "$n"}}], batchSize=20))
        await done(cursor.to_list())
        for _ in range(5):
            await force_replay(service)

    await done(handle("k"))
    assert service.runs == 1


# A server often repeats an arbitrary order, so a real replay could pass these tests by chance.
TAGS_BY_SHOP = {"$group": {"_id": "$shop", "tags": {"$addToSet": "$tag"}}}


@pytest.mark.parametrize(
    ("stage", "unordered_arrays"),
    [
        ({"$project": {"_id": 0}}, {"tags"}),
        ({"$project": {"report": {"tags": "$tags"}}}, {"report.tags"}),
        ({"$replaceRoot": {"newRoot": {"labels": "$tags"}}}, {"labels"}),
        ({"$replaceWith": {"report": "$$ROOT"}}, {"report.tags"}),
        ({"$set": {"tags": {"$filter": {"input": "$tags", "cond": "$$this"}}}}, {"tags"}),
        ({"$set": {"tags": {"$sortArray": {"input": "$tags", "sortBy": 1}}}}, set()),
    ],
    ids=["exclusion", "nested field", "$replaceRoot", "$$ROOT", "$filter", "$sortArray"],
)
def test_reshaped_set_may_come_in_any_order_until_it_is_sorted(stage, unordered_arrays):
    order = order_of({"aggregate": "c", "pipeline": [TAGS_BY_SHOP, stage]}, is_sharded=False)
    assert {".".join(path) for path in order.sets} == unordered_arrays
    assert order.is_arbitrary  # that of the groups


@pytest.mark.parametrize("vanished", [1, 3], ids=["single write", "bulk member"])
async def test_election_after_a_caught_error_reruns_the_handler(service, admin, vanished):
    service.plain_db.c.insert_many({"_id": n} for n in (1, 2, 3))

    def elect() -> None:
        service.plain_db.c.delete_one({"_id": vanished})  # as a rollback would
        hold_election(admin)
        service.proxy.arm(command="insert")  # the client learns of the election at once

    @service.once()
    async def handle(key: str) -> None:
        await service.insert(0)
        with suppress(BulkWriteError):
            await done(service.db.c.insert_many([{"_id": n} for n in (2, 3, 4)], ordered=False))
        with suppress(DuplicateKeyError):
            await service.insert(1)
        if service.runs == 1:
            Context().run(elect)

    await done(handle("k"))
    assert service.stored() == [0, 1, 2, 3, 4]
    assert service.runs == 2


async def test_call_whose_only_write_was_rejected_commits_a_record(service):
    @service.once()
    async def handle(key: str) -> None:
        await force_replay(service)

    await done(handle("k"))
    assert service.log.sends("commitTransaction") == 1


async def test_field_order_of_an_upserted_document_is_not_compared(service):
    @service.once()
    async def handle(key: str) -> None:
        assert service.runs == 1
        query = dict.fromkeys("abcdef", 1)  # the server copies these in varying order
        update = {"$inc": {"n": 1}}
        await done(
            service.db.c.find_one_and_update(query, update, upsert=True, return_document=True)
        )
        await done(service.db.c.find_one())
        for _ in range(10):
            await force_replay(service)

    await done(handle("k"))
