"""An aborted transaction is replayed; its handler is rerun only if a statement's result differs."""

from collections import UserDict
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from decimal import Decimal
from types import SimpleNamespace
from typing import Any

import pytest
from bson.codec_options import CodecOptions, TypeDecoder, TypeRegistry
from bson.decimal128 import Decimal128
from pymongo import CursorType, DeleteOne, InsertOne, UpdateOne
from pymongo.errors import DuplicateKeyError

from tests.support.driving import done

STATEMENTS: dict[str, Callable[[Any], Any]] = {
    "insert_one": lambda c: c.insert_one({"_id": 9}),
    "insert_many": lambda c: c.insert_many([{"_id": 8}, {"_id": 9}]),
    "update_one": lambda c: c.update_one({"_id": 1}, {"$inc": {"n": 1}}),
    "update_many": lambda c: c.update_many({}, {"$inc": {"n": 1}}),
    "replace_one": lambda c: c.replace_one({"_id": 1}, {"n": 5}),
    "delete_one": lambda c: c.delete_one({"_id": 1}),
    "find_one_and_update": lambda c: c.find_one_and_update({"_id": 1}, {"$inc": {"n": 1}}),
    "find_one": lambda c: c.find_one({"_id": 1}),
    "find": lambda c: c.find().to_list(),
    "count_documents": lambda c: c.count_documents({}),
    "distinct": lambda c: c.distinct("n"),
    "bulk_write": lambda c: c.bulk_write([
        *(InsertOne({"_id": 9}), UpdateOne({"_id": 9}, {"$inc": {"n": 1}})),
        *(DeleteOne({"_id": 1}), UpdateOne({}, {"$inc": {"n": 1}})),
    ]),
}  # fmt: skip


def comparable_result(result: Any) -> Any:
    """Return the comparable fields of a result, without the server's metadata."""
    fields = (
        "inserted_id",
        "inserted_ids",
        "matched_count",
        "modified_count",
        "deleted_count",
        "bulk_api_result",
    )
    return {name: getattr(result, name) for name in fields if hasattr(type(result), name)} or result


@pytest.mark.parametrize("statement", STATEMENTS.values(), ids=STATEMENTS)
@pytest.mark.parametrize("lost", ["c", "last"], ids=["own reply lost", "later reply lost"])
async def test_aborted_transaction_is_replayed_without_rerunning_the_handler(
    service, statement, lost
):
    expected = []

    @service.once()
    async def handle(key: str) -> None:
        await service.insert("first", "others")
        expected.append(comparable_result(await done(statement(service.db.c))))
        await service.insert("last", "others")

    def prepare() -> None:
        service.plain_db.c.drop()
        service.plain_db.others.drop()
        service.plain_db.others.insert_one({"_id": 0})
        service.plain_db.c.insert_many([{"_id": 1, "n": 0}, {"_id": 2, "n": 0}])

    prepare()
    await done(handle("undisturbed"))
    documents = list(service.plain_db.c.find())
    prepare()
    service.proxy.arm(b"last" if lost == "last" else b"\x00c\x00")
    await done(handle("disturbed"))
    assert list(service.plain_db.c.find()) == documents
    assert service.stored(collection="others") == sorted([0, "first", "last"], key=repr)
    assert expected[0] == expected[1]
    assert service.runs == 2


async def test_handler_may_exceed_the_transaction_lifetime_limit(service):
    @service.once()
    async def handle(key: str) -> None:
        for number in range(3):
            await service.insert(number)
            await done(service.sleep(2.5))

    limit = {"setParameter": 1, "transactionLifetimeLimitSeconds": 1}
    before = service.plain_db.client.admin.command(limit)["was"]
    try:
        await done(handle("k"))
    finally:
        service.plain_db.client.admin.command({**limit, "transactionLifetimeLimitSeconds": before})
    assert service.stored() == [0, 1, 2]
    assert service.runs == 1


async def test_handler_is_rerun_if_a_read_has_changed(service):
    service.plain_db.stock.insert_one({"_id": 1, "left": 1})

    @service.once()
    async def reserve(key: int) -> str:
        if (await done(service.db.stock.find_one({"_id": 1})))["left"] < 1:
            return "sold out"
        await done(service.sleep(0.05))
        await done(service.db.stock.update_one({"_id": 1}, {"$inc": {"left": -1}}))
        return "reserved"

    assert sorted(await service.call_concurrently(reserve, *range(4))) == [
        "reserved",
        "sold out",
        "sold out",
        "sold out",
    ]
    assert service.stored("left", "stock") == [0]


async def test_attempts_with_other_causes_do_not_count_as_diverging_replays(service, monkeypatch):
    monkeypatch.setattr("saferetry._engine.attempt.attempt._MAX_DIVERGED_REPLAYS", 3)
    service.plain_db.c.insert_one({"_id": 1, "n": 0})

    @service.once(retry_on=TimeoutError)
    async def handle(key: str) -> None:
        if service.runs <= 3:
            raise TimeoutError
        await done(service.db.c.find_one())
        if service.runs == 4:
            Context().run(service.plain_db.c.update_one, {"_id": 1}, {"$inc": {"n": 1}})
        with suppress(DuplicateKeyError):
            await service.insert(0, "seen")
        await service.insert("last")

    service.plain_db.seen.insert_one({"_id": 0})
    await done(handle("k"))
    assert (service.runs, service.stored()) == (5, ["last", 1])


async def test_nondeterministic_read_fails_with_an_explanation_after_limited_attempts(
    service, monkeypatch
):
    monkeypatch.setattr("saferetry._engine.attempt.attempt._MAX_DIVERGED_REPLAYS", 10)
    service.plain_db.c.insert_many([{"_id": number} for number in range(100)])

    @service.once()
    async def handle(key: str) -> None:
        await done((await done(service.db.c.aggregate([{"$sample": {"size": 50}}]))).to_list())
        with suppress(DuplicateKeyError):
            await service.insert(1)
        await service.insert("last")

    with pytest.raises(DuplicateKeyError) as caught:
        await done(handle("k"))
    assert "different each time" in str(caught.value.__notes__)
    assert service.runs == 10


DOCUMENT_OPERATIONS: dict[str, Callable[[Any, dict[str, Any]], Any]] = {
    "insert_one": lambda c, order: c.insert_one(order),
    "insert_many": lambda c, order: c.insert_many([order]),
    "bulk_write": lambda c, order: c.bulk_write(
        [InsertOne(order), UpdateOne({"sku": 7}, {"$set": {"of": order["lines"]}}, upsert=True)]
    ),
    "find_one": lambda c, order: c.find_one(order),
}


@pytest.mark.parametrize("use", DOCUMENT_OPERATIONS.values(), ids=DOCUMENT_OPERATIONS)
async def test_replay_sends_the_original_command_despite_later_mutation(service, use):
    service.plain_db.customers.insert_one({"_id": "ann"})

    @service.once()
    async def handle(key: str) -> None:
        order: dict[str, Any] = {"lines": [7]}
        await done(use(service.db.c, order))
        order["lines"].append(8)
        # A common way to prepare a document for JSON.
        order["id"] = str(order.pop("_id", None))
        # This fails in every attempt, so rerunning the handler would never finish.
        with pytest.raises(DuplicateKeyError):
            await service.insert("ann", "customers")

    await done(handle("k"))
    assert service.runs == 1
    assert {str(lines) for name in ("lines", "of") for lines in service.stored(name)} <= {
        "[7]",
        "None",
    }


async def test_replay_preserves_custom_mappings_and_explicit_ids(service):
    """ODMs use mappings other than dict, and put `_id` into `$set`."""
    service.plain_db.c.insert_one({"_id": "known"})

    @service.once()
    async def handle(key: str) -> None:
        line: Any = UserDict(amount=0)
        for line["amount"] in range(3):
            await done(service.db.lines.insert_one(UserDict(line)))
            await done(
                service.db.totals.update_one({"_id": line["amount"]}, {"$set": line}, upsert=True)
            )
        new = SimpleNamespace(id=(await done(service.db.ids.insert_one({}))).inserted_id)
        await done(
            service.db.users.update_one(
                {"_id": new.id}, {"$set": {"_id": new.id, "name": "ann"}}, upsert=True
            )
        )
        with suppress(DuplicateKeyError):
            await service.insert("known")

    await done(handle("k"))
    assert service.runs == 1
    assert (service.stored("amount", "lines"), service.stored("amount", "totals")) == (
        [0, 1, 2],
        [0, 1, 2],
    )
    assert service.stored("name", "users") == ["ann"]


UPSERTS: dict[str, Callable[[Any], Any]] = {
    "update_one": lambda c: c.update_one({"sku": 7}, {"$inc": {"left": -1}}, upsert=True),
    "update_many": lambda c: c.update_many({"sku": 7}, {"$setOnInsert": {"left": -1}}, upsert=True),
    "replace_one": lambda c: c.replace_one({"sku": 7}, {"left": -1}, upsert=True),
    "bulk_write": lambda c: c.bulk_write(
        [InsertOne({}), UpdateOne({"sku": 7}, {"$inc": {"left": -1}}, upsert=True)]
    ),
    "find_one_and_update": lambda c: c.find_one_and_update(
        {"sku": 7}, {"$inc": {"left": -1}}, upsert=True
    ),
    "a pipeline": lambda c: c.update_one({"sku": 7}, [{"$set": {"left": -1}}], upsert=True),
}


@pytest.mark.parametrize("upsert", UPSERTS.values(), ids=UPSERTS)
async def test_replayed_upsert_keeps_its_generated_id(service, upsert):
    service.plain_db.customers.insert_one({"_id": "ann"})

    @service.once()
    async def handle(key: str) -> Any:
        await done(upsert(service.db.c))
        upserted_id = (await done(service.db.c.find_one({"left": -1})))["_id"]
        with pytest.raises(DuplicateKeyError):
            await service.insert("ann", "customers")
        return upserted_id

    upserted_id = await done(handle("k"))
    assert service.runs == 1
    assert service.plain_db.c.find_one({"left": -1})["_id"] == upserted_id


class DecimalDecoder(TypeDecoder):
    """A decoder for a collection's type registry."""

    bson_type = Decimal128

    def transform_bson(self, value: Decimal128) -> Decimal:
        return value.to_decimal()


async def test_replay_supports_a_collections_type_registry(service):
    options = CodecOptions[dict[str, Any]](type_registry=TypeRegistry([DecimalDecoder()]))
    service.plain_db.c.insert_one({"_id": 1, "price": Decimal128("9.90")})

    @service.once()
    async def handle(key: str) -> str:
        price = (await done(service.db.get_collection("c", options).find_one({"_id": 1})))["price"]
        with pytest.raises(DuplicateKeyError):
            await service.insert(1)
        await service.insert(2)
        return str(price)

    assert await done(handle("k")) == "9.90"
    assert service.runs == 1


async def test_exhaust_cursor_continues_after_a_replay(service):
    service.plain_db.source.insert_many([{"_id": number} for number in range(9)])
    service.plain_db.c.insert_one({"_id": 3})

    @service.once()
    async def handle(key: str) -> None:
        rows: Any = service.db.source.find(cursor_type=CursorType.EXHAUST, batch_size=2)
        for _ in range(9):
            with suppress(DuplicateKeyError):
                await done(service.db.c.insert_one(await done(rows.next())))

    await done(handle("k"))
    assert service.stored() == [*range(9)]
    assert "NetworkTimeout" not in [event.failure.get("errtype") for event in service.log.failures]


async def test_handler_is_rerun_if_a_write_is_rejected_in_the_replay(service):
    service.plain_db.c.insert_one({"_id": "taken"})

    @service.once()
    async def handle(key: str) -> str:
        try:
            await service.insert("seat", by="handler")
        except DuplicateKeyError:
            return "too late"
        with suppress(DuplicateKeyError):
            await service.insert("taken")
        Context().run(service.plain_db.c.insert_one, {"_id": "seat", "by": "rival"})
        return "reserved"

    assert await done(handle("k")) == "too late"
    assert (service.runs, service.stored("by")) == (2, ["rival", None])


async def test_handler_is_rerun_if_a_bulk_write_is_too_large_to_log(service, monkeypatch):
    monkeypatch.setattr("saferetry._engine.transaction.replay.log._MAX_BULK_SIZE", 2)

    @service.once()
    async def handle(key: str) -> None:
        await done(service.db.c.insert_many([{"n": number} for number in range(3)]))
        await service.insert("last", "others")

    service.proxy.arm(b"last")
    await done(handle("k"))
    assert (service.runs, service.stored("n")) == (2, [0, 1, 2])


async def test_handler_is_rerun_if_what_it_has_read_cannot_be_compared(service):
    class UnpicklableDecoder(DecimalDecoder):
        def transform_bson(self, value: Decimal128) -> Any:
            return lambda: value

    options = CodecOptions[dict[str, Any]](type_registry=TypeRegistry([UnpicklableDecoder()]))
    service.plain_db.c.insert_one({"_id": 1, "price": Decimal128("9.90")})

    @service.once()
    async def handle(key: str) -> None:
        found = await done(service.db.get_collection("c", options).find_one())
        await service.insert("last", "others", price=str(found["price"]()))

    service.proxy.arm(b"last")
    await done(handle("k"))
    assert (service.runs, service.stored("price", "others")) == (2, ["9.90"])
