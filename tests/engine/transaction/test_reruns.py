"""A handler runs again only for a real change, and is told why if that does not end."""

from contextlib import suppress
from contextvars import Context
from typing import Any

import pytest
from pymongo.errors import DuplicateKeyError, OperationFailure

from saferetry.errors import TransactionUsageError
from tests.support.driving import done
from tests.support.service import Service

SETS = {"$group": {"_id": "$g", "tags": {"$addToSet": "$tag"}}}
COUNTS = {"$group": {"_id": "$tag", "n": {"$sum": 1}}}
BY_ID = {"$sort": {"_id": 1}}
UNDEFINED_ORDER: dict[str, list[Any]] = {
    "$addToSet": [SETS],
    "sorted groups": [SETS, BY_ID],
    "renamed": [SETS, {"$project": {"all.names": "$tags"}}],
    "unwound": [SETS, BY_ID, {"$unwind": "$tags"}],
    "an absent set": [
        {"$limit": 2},
        {"$lookup": {"from": "c", "pipeline": [SETS, {"$match": {"_id": 9}}], "as": "sets"}},
        {"$unwind": {"path": "$sets", "preserveNullAndEmptyArrays": True}},
    ],
    "$push of groups": [COUNTS, {"$group": {"_id": None, "all": {"$push": "$_id"}}}],
    "ties": [COUNTS, {"$sort": {"n": -1}}],
    "$sortByCount": [{"$sortByCount": "$tag"}],
    "$facet": [{"$facet": {"sets": [SETS], "counts": [COUNTS]}}],
    "$lookup": [{"$limit": 1}, {"$lookup": {"from": "c", "pipeline": [SETS], "as": "sets"}}],
    "$bucket": [
        {"$bucket": {"groupBy": "$g", "boundaries": [0, 9], "output": {"t": {"$addToSet": "$tag"}}}}
    ],
}
SWAP_RANKS = [{"$set": {"rank": {"$subtract": [0, "$rank"]}}}]
RANKS = {"$group": {"_id": "$tag", "rank": {"$max": "$rank"}}}
BY_RANK = {"$sort": {"rank": 1}}
CHANGES: dict[str, tuple[list[Any], Any]] = {
    "a member of a set": ([SETS], [{"$set": {"tag": {"$concat": ["$tag", "!"]}}}]),
    "the order of a stored array": (
        [{"$group": {"_id": "$g", "tags": {"$addToSet": "$pair"}}}],
        {"$set": {"pair": [2, 1]}},
    ),
    "an array that replaces a set": (
        [
            {"$group": {"_id": "$g", "tags": {"$addToSet": "$tag"}, "pair": {"$first": "$pair"}}},
            {"$set": {"tags": "$pair"}},
            {"$unset": "pair"},
        ],
        {"$set": {"pair": [2, 1]}},
    ),
    "a sorted $push": (
        [RANKS, BY_RANK, {"$group": {"_id": None, "all": {"$push": "$_id"}}}],
        SWAP_RANKS,
    ),
    "an order whose key is overwritten by an index": (
        [
            {"$group": {"_id": "$tag", "rank": {"$max": "$rank"}, "g": {"$addToSet": "$g"}}},
            BY_RANK,
            {"$unwind": {"path": "$g", "includeArrayIndex": "rank"}},
        ],
        SWAP_RANKS,
    ),
    "an order whose key is hidden": ([RANKS, BY_RANK, {"$project": {"_id": 1}}], SWAP_RANKS),
}


@pytest.fixture
def documents(service: Service) -> None:
    service.plain_db.c.insert_many(
        {"_id": n, "g": n % 3, "tag": f"tag {n}", "rank": n, "pair": [1, 2]} for n in range(60)
    )


async def catch_duplicates(service: Service) -> None:
    for _ in range(5):
        with suppress(DuplicateKeyError):
            await service.insert(0)


@pytest.mark.usefixtures("documents")
@pytest.mark.parametrize("case", UNDEFINED_ORDER)
async def test_order_that_the_server_does_not_define_causes_no_rerun(service, case):
    @service.once()
    async def handle(key: str) -> None:
        assert service.runs == 1
        cursor = await done(service.db.c.aggregate(UNDEFINED_ORDER[case], batchSize=2))
        assert await done(cursor.to_list())
        await catch_duplicates(service)

    await done(handle("k"))
    targets = [command["aggregate"] for command in service.log.commands("aggregate")]
    assert targets.count("c") == 6  # the original and five replays


@pytest.mark.usefixtures("documents")
@pytest.mark.parametrize("case", CHANGES)
async def test_real_change_of_an_aggregation_reruns_the_handler(service, case):
    pipeline, change = CHANGES[case]

    @service.once()
    async def handle(key: str) -> None:
        await done((await done(service.db.c.aggregate(pipeline))).to_list())
        if service.runs == 1:
            Context().run(service.plain_db.c.update_many, {}, change)
        await catch_duplicates(service)

    await done(handle("k"))
    assert service.runs == 2


def handler_beside_a_writer(service: Service, remedy: str) -> Any:
    """Return a handler whose document gets a write to another field before its own update."""
    service.plain_db.c.insert_one({"_id": 1, "balance": 0})

    @service.once()
    async def handle(key: str) -> None:
        projection = {"balance": True} if remedy == "projection" else None
        account = await done(service.db.c.find_one({"_id": 1}, projection))
        Context().run(service.plain_db.c.update_one, {"_id": 1}, {"$inc": {"views": 1}})
        update = {"$set": {"balance": account["balance"] + 1}}
        await done(service.db.c.update_one({"_id": 1}, update))

    return handle


async def test_error_names_the_remedies_if_what_was_read_keeps_changing(service):
    service.connect(handler_retry_ms=200)
    with pytest.raises(OperationFailure) as caught:
        await done(handler_beside_a_writer(service, "none")("k"))
    [note] = [note for note in caught.value.__notes__ if "projection" in note]
    assert "find_one_and_update" in note
    assert service.runs > 1
    assert service.stored("balance") == [0]


async def test_projection_hides_changes_to_other_fields(service):
    await done(handler_beside_a_writer(service, "projection")("k"))
    assert service.runs == 1
    assert service.stored("balance") == [1]


@pytest.mark.usefixtures("replay_disabled")
async def test_index_creation_that_can_never_be_replayed_is_refused(service):
    @service.once()
    async def handle(key: str) -> None:
        assert service.runs < 5
        await service.insert(1)
        await done(service.db.c.create_index("a"))

    with pytest.raises(TransactionUsageError, match="before the handler's first"):
        await done(handle("k"))
    assert service.runs == 2
    assert service.stored() == []


@pytest.mark.usefixtures("replay_disabled")
async def test_indexes_that_are_created_on_first_use_cost_one_rerun_each(service):
    indexed: set[str] = set()

    @service.once()
    async def handle(key: str) -> None:
        await service.insert(1)
        for name in ("first", "second"):
            if name not in indexed:
                indexed.add(name)
                await done(service.db[name].create_index("a"))
                await done(service.db[name].create_index("b"))
            await service.insert(1, name)

    await done(handle("k"))
    assert service.runs == 3
    assert service.stored() == service.stored(collection="second") == [1]
