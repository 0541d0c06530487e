"""An unordered bulk write with many rejected operations: its outcome, and the server's work."""

import random
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from typing import Any

import bson
import pytest
from pymongo import DeleteOne, InsertOne, UpdateMany, UpdateOne
from pymongo.errors import BulkWriteError, ClientBulkWriteException, OperationFailure

from tests.support import eventually, fail_command
from tests.support.driving import done
from tests.support.service import Service

pytestmark = pytest.mark.slow  # makes hundreds of calls

SIZE = 160
WORK_PER_OPERATION = 8  # without the search, each case takes at least 20
VALIDATOR = {"n": {"$not": {"$lt": 0}}}


def inserts(documents: Any) -> list[Any]:
    return [(InsertOne, document) for document in documents]


# Each case has the fields of unique indexes, the existing documents, and the operations.
CASES: dict[str, tuple[list[str], list[Any], list[Any]]] = {
    "existing ids": (
        [],
        [{"_id": n} for n in range(0, SIZE, 2)],
        inserts({"_id": n} for n in range(SIZE)),
    ),
    "duplicates within the bulk": ([], [], inserts({"_id": n % (SIZE // 2)} for n in range(SIZE))),
    "unique index": (
        ["a.b"],
        [{"_id": -n - 1, "a": {"b": n}} for n in range(0, SIZE, 4)],
        inserts({"_id": n, "a": {"b": n % (SIZE * 3 // 4)}} for n in range(SIZE)),
    ),
    "validator": ([], [], inserts({"_id": n, "n": -(n % 2)} for n in range(SIZE))),
    "upserts": (
        [],
        [{"_id": n, "n": 9} for n in range(0, SIZE, 2)],
        [(UpdateOne, {"_id": n, "n": {"$lt": 5}}, {"$set": {"n": 5}}, True) for n in range(SIZE)],
    ),
}


def prepare(service: Service, unique: list[str], existing: list[Any]) -> None:
    """Create the handler's collection `c`, and an equal one for plain PyMongo."""
    for name in ("c", "plain"):
        collection = service.plain_db.create_collection(name, validator=VALIDATOR)
        for field in unique:
            collection.create_index(field, unique=True)
        if existing:
            collection.insert_many(existing)


def through_collection(collection: Any, operations: list[Any]) -> Any:
    return collection.bulk_write([kind(*rest) for kind, *rest in operations], ordered=False)


def through_client(collection: Any, operations: list[Any]) -> Any:
    models = [kind(*rest, namespace=collection.full_name) for kind, *rest in operations]
    return collection.database.client.bulk_write(models, ordered=False, verbose_results=True)


async def details_of(send: Callable[..., Any], collection: Any, operations: list[Any]) -> list[str]:
    """Return all that the error of a bulk write tells, without the collection's name."""
    with pytest.raises((BulkWriteError, ClientBulkWriteException)) as caught:
        await done(send(collection, operations))
    details = dict(caught.value.details)
    parts = [*details.pop("writeErrors"), details]
    return [repr(sorted(part.items())).replace(collection.full_name, "") for part in parts]


async def compare_with_pymongo(
    service: Service,
    operations: list[Any],
    send: Callable[..., Any] = through_collection,
    before: Callable[[Any], Any] = lambda _: None,
) -> int:
    """Assert the same outcome in a handler as outside, and return the server's count of writes."""

    @service.once()
    async def handle(key: str) -> list[str]:
        await done(before(service.db.c))
        return await details_of(send, service.db.c, operations)

    def writes() -> int:
        status = service.plain_db.command("serverStatus")
        return sum(status["opcounters"][name] for name in ("insert", "update", "delete"))

    await done(before(service.plain_db.plain))
    expected = await details_of(send, service.plain_db.plain, operations)
    # The server's periodic refresh would count an update for each session of the earlier tests.
    service.plain_db.client.admin.command("refreshLogicalSessionCacheNow")
    writes_before = writes()
    assert await done(handle("k")) == expected
    work = writes() - writes_before
    assert service.runs == 1
    stored, plain = (list(service.plain_db[name].find().sort("_id")) for name in ("c", "plain"))
    assert stored == plain
    return work


@pytest.mark.parametrize("send", [through_collection, through_client])
@pytest.mark.parametrize("case", CASES)
async def test_many_rejections_cost_linear_work(service, case, send):
    if send is through_client and await service.lacks_client_bulk_write():
        return
    unique, existing, operations = CASES[case]
    prepare(service, unique, existing)
    assert SIZE <= await compare_with_pymongo(service, operations, send) < WORK_PER_OPERATION * SIZE


async def test_earlier_statements_are_not_replayed_for_each_rejection(service):
    prepare(service, [], [{"_id": "deleted", "old": True}])

    async def before(collection: Any) -> None:
        await done(collection.delete_many({"old": True}))
        await done(collection.insert_many([{"_id": n} for n in range(0, SIZE, 2)]))
        await done(collection.delete_one({"_id": 100}))
        other = collection.database[f"{collection.name}_other"]
        await done(other.insert_many([{"_id": n} for n in range(SIZE // 2)]))

    operations = inserts({"_id": _id} for _id in [*range(SIZE), "deleted"])
    work = await compare_with_pymongo(service, operations, before=before)
    assert work < WORK_PER_OPERATION * 2 * SIZE


@pytest.mark.parametrize("seed", range(3))
async def test_inserts_that_collide_in_several_indexes_get_the_same_errors(service, seed):
    prepare(service, ["a", "b"], [{"_id": -n, "a": n, "b": n} for n in range(1, 150, 7)])
    draw = random.Random(seed)
    operations = inserts(
        {name: draw.choice([int, float])(draw.randrange(150)) for name in ("_id", "a", "b")}
        for _ in range(80)
    )
    await compare_with_pymongo(service, operations)


FIRST_REJECTIONS = inserts({"_id": n, "a": n, "n": -1} for n in range(100, 105))
OTHERS = inserts({"_id": n, "a": n} for n in range(200, 240))
# The last operation is rejected unless the first has run.
DEPENDENT: dict[str, tuple[list[str], Any, Any]] = {
    "the same document": (
        [],
        (UpdateOne, {"_id": 1.0}, {"$set": {"n": 5}}),
        (UpdateOne, {"_id": 1}, {"$inc": {"n": -3}}),
    ),
    "a filter without the id": (
        [],
        (UpdateMany, {"a": 1}, {"$set": {"n": 5}}),
        (UpdateOne, {"_id": 1}, {"$inc": {"n": -3}}),
    ),
    "a unique value that is freed": (
        ["a"],
        (UpdateOne, {"_id": 1, "a": 1}, {"$set": {"a": 3}}),
        (UpdateOne, {"_id": 2, "a": 2}, {"$set": {"a": 1}}),
    ),
}


@pytest.mark.parametrize("case", DEPENDENT)
async def test_operation_is_judged_after_those_that_it_depends_on(service, case):
    unique, first, last = DEPENDENT[case]
    prepare(service, unique, [{"_id": 1, "a": 1, "n": 0}, {"_id": 2, "a": 2}])
    operations = [*FIRST_REJECTIONS, first, *OTHERS, last, (DeleteOne, {"_id": 200})]
    await compare_with_pymongo(service, operations)


async def test_collation_of_the_collection_is_respected(service):
    for name in ("c", "plain"):
        service.plain_db.create_collection(
            name, validator=VALIDATOR, collation={"locale": "en", "strength": 2}
        ).insert_one({"_id": "x", "n": 0})
    first = (UpdateOne, {"_id": "X"}, {"$set": {"n": 5}})
    last = (UpdateOne, {"_id": "x"}, {"$inc": {"n": -3}})
    await compare_with_pymongo(service, [*FIRST_REJECTIONS, first, *OTHERS, last])


async def test_simple_collation_counts_as_none(service, monkeypatch):
    prepare(service, [], [{"_id": str(n)} for n in range(0, SIZE, 2)])
    # As MongoDB 9.0 can report it.
    index = {**service.plain_db.c.index_information()["_id_"], "collation": {"locale": "simple"}}
    monkeypatch.setattr(type(service.db.c), "index_information", lambda _: {"_id_": index})
    operations = inserts({"_id": str(n)} for n in range(SIZE))
    assert await compare_with_pymongo(service, operations) < WORK_PER_OPERATION * SIZE


async def test_write_conflict_during_the_search_changes_nothing(service, admin):
    unique, existing, operations = CASES["existing ids"]
    prepare(service, unique, existing)
    with admin.start_session() as session, ThreadPoolExecutor(1) as pool:
        session.start_transaction()
        service.plain_db.c.insert_one({"_id": SIZE - 9}, session=session)

        def unlock_after_conflict() -> None:
            eventually(
                lambda: any(event.failure.get("code") == 112 for event in service.log.failures)
            )
            session.abort_transaction()

        unlocked = pool.submit(unlock_after_conflict)
        assert await compare_with_pymongo(service, operations) < 2 * WORK_PER_OPERATION * SIZE
        unlocked.result()


async def test_bulk_write_ends_although_the_indexes_cannot_be_listed(service, admin):
    prepare(service, [], [])

    @service.once()
    async def first_call(key: str) -> None:
        """Have the indexes of the records listed before that fails."""

    await done(first_call("k"))
    service.runs = 0
    service.log.clear()
    with fail_command(admin, app_name=service.app.name, commands=["listIndexes"], errorCode=13):
        await compare_with_pymongo(service, [*FIRST_REJECTIONS, *OTHERS])
    assert service.log.sends("listIndexes") == 1


async def test_values_of_arrays_and_embedded_documents_collide_as_on_the_server(service):
    prepare(service, ["a"], [{"_id": 1, "a": [1, 2]}])
    values = [{"x": 1}, [2, 3], [3, 4], 4, {"x": 1.0}]
    colliding = inserts({"_id": 10 + n, "a": value} for n, value in enumerate(values))
    await compare_with_pymongo(service, [*FIRST_REJECTIONS, *colliding, *OTHERS])


async def test_rejections_after_the_creation_of_a_collection_are_all_found(service):
    def create(collection: Any) -> Any:
        database = collection.database
        return database.create_collection(collection.name, validator=VALIDATOR, check_exists=False)

    await compare_with_pymongo(service, [*FIRST_REJECTIONS, *OTHERS], before=create)


async def test_error_that_only_the_search_meets_changes_nothing(service, admin):
    prepare(service, [], [])
    rejected = fail_command(
        admin, app_name=service.app.name, commands=["insert"], times=1, errorCode=2
    )
    with ExitStack() as stack:
        reject_next = partial(stack.enter_context, rejected)
        lookup = bson.encode({"listIndexes": "c"})[4:-1]  # the element, without its document
        service.proxy.arm(lookup, "delay", on_hit=reject_next)
        await compare_with_pymongo(service, [*FIRST_REJECTIONS, *OTHERS])
    assert 2 in [event.failure.get("code") for event in service.log.failures]


async def test_operation_without_a_filter_gets_the_servers_error_after_a_search(service):
    prepare(service, [], [])

    @service.once()
    async def handle(key: str) -> None:
        operations = [*FIRST_REJECTIONS, (UpdateOne, None, {"$set": {"n": 1}})]
        await done(through_collection(service.db.c, operations))

    with pytest.raises(OperationFailure, match=r"updates\.q"):
        await done(handle("k"))
    assert service.runs == 1
