"""A lost transaction is made again by its statements where they say the same, so that the handler runs once."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from typing import Any

import pytest
from bson.codec_options import CodecOptions, TypeDecoder, TypeRegistry
from bson.decimal128 import Decimal128
from pymongo import CursorType, DeleteOne, InsertOne, UpdateOne
from pymongo.errors import DuplicateKeyError, OperationFailure, PyMongoError
from pymongo.monitoring import CommandListener

from saferetry import MongoClient
from tests.support import fail_command
from tests.support.driving import done
from tests.support.recording import Records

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


def said(result: Any) -> Any:
    """Return a result without what the server says of itself."""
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
@pytest.mark.parametrize("lost", ["c", "last"], ids=["is lost", "comes before what is lost"])
async def test_a_handler_runs_once_though_its_transaction_is_lost(
    records: Records, statement: Any, lost: str
) -> None:
    expected = []

    @records.once()
    async def handle(key: str) -> None:
        await records.insert("first", "others")
        expected.append(said(await done(statement(records.db.c))))
        await records.insert("last", "others")

    def prepare() -> None:
        records.real.c.drop()
        records.real.others.drop()
        records.real.others.insert_one({"_id": 0})
        records.real.c.insert_many([{"_id": 1, "n": 0}, {"_id": 2, "n": 0}])

    prepare()
    await done(handle("undisturbed"))
    left = list(records.real.c.find())
    prepare()
    records.proxy.arm(b"last" if lost == "last" else b"\x00c\x00")
    await done(handle("disturbed"))
    assert list(records.real.c.find()) == left
    assert records.found(collection="others") == sorted([0, "first", "last"], key=repr)
    assert expected[0] == expected[1]
    assert records.runs == 2


async def test_a_handler_may_take_longer_than_a_transaction_lives(records: Records) -> None:
    @records.once()
    async def handle(key: str) -> None:
        for number in range(3):
            await records.insert(number)
            await done(records.pause(2.5))

    limit = {"setParameter": 1, "transactionLifetimeLimitSeconds": 1}
    before = records.real.client.admin.command(limit)["was"]
    try:
        await done(handle("k"))
    finally:
        records.real.client.admin.command({**limit, "transactionLifetimeLimitSeconds": before})
    assert records.found() == [0, 1, 2]
    assert records.runs == 1


async def test_a_slow_handler_keeps_nobody_from_a_document_and_goes_on(records: Records) -> None:
    """So does a killed one, whose transaction would hold its locks for a minute."""
    records.real.till.insert_one({"_id": 1, "balance": 0})
    began = time.monotonic()

    @records.once()
    async def pay(key: int) -> float:
        await done(records.db.till.update_one({"_id": 1}, {"$inc": {"balance": 5}}))
        if key == 0:
            await done(records.pause(8))
        await records.insert(key)
        return time.monotonic() - began

    async def customer(key: int) -> Any:
        await done(records.pause(key * 0.3))
        return await done(pay(key))

    slow, *others = await records.api.at_once(customer, 3)
    assert max(others) < slow
    assert records.found("balance", "till") == [15]
    assert records.found() == [0, 1, 2]
    assert records.runs == 3


class Price(TypeDecoder):
    """A type of a collection's own."""

    bson_type = Decimal128

    def transform_bson(self, value: Decimal128) -> Decimal:
        return value.to_decimal()


class Loud(TypeDecoder):
    """A type of a client's own."""

    bson_type = str

    def transform_bson(self, value: str) -> str:
        return value.upper()


async def test_types_of_a_clients_own_do_not_hide_a_records_entry(records: Records) -> None:
    records._login["type_registry"] = TypeRegistry([Loud()])  # type: ignore[assignment]
    records.connect()

    @records.once()
    async def handle(key: str) -> str:
        await records.insert(key)
        return "done"

    assert await done(handle("k")) == await done(handle("k")) == "DONE"
    assert records.runs == 1


async def test_types_of_a_collections_own_are_read_again(records: Records) -> None:
    options = CodecOptions[dict[str, Any]](type_registry=TypeRegistry([Price()]))
    records.real.c.insert_one({"_id": 1, "price": Decimal128("9.90")})

    @records.once()
    async def handle(key: str) -> str:
        price = (await done(records.db.get_collection("c", options).find_one({"_id": 1})))["price"]
        with pytest.raises(DuplicateKeyError):
            await records.insert(1)
        await records.insert(2)
        return str(price)

    assert await done(handle("k")) == "9.90"
    assert records.runs == 1


async def test_a_random_read_before_an_expected_error_ends_soon_and_says_why(
    records: Records, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("saferetry.records.once._MOST_CHANGES", 10)
    records.real.c.insert_many([{"_id": number} for number in range(100)])

    @records.once()
    async def handle(key: str) -> None:
        await done((await done(records.db.c.aggregate([{"$sample": {"size": 50}}]))).to_list())
        with suppress(DuplicateKeyError):
            await records.insert(1)
        await records.insert("last")

    with pytest.raises(DuplicateKeyError) as caught:
        await done(handle("k"))
    assert "different each time" in str(caught.value.__notes__)
    assert records.runs == 10


async def test_a_call_waits_for_a_slow_one_with_the_same_key(records: Records) -> None:
    @records.once()
    async def pay(key: str) -> int:
        await records.insert(key)
        await done(records.pause(5))  # longer than others would wait
        return records.runs

    await done(pay("another"))
    began = time.monotonic()
    first, *others = await records.at_once(pay, *["k"] * 3)
    assert others == [first, first]
    assert time.monotonic() - began < 7.5  # nobody has begun anew, or waited for another turn


async def test_a_handler_runs_again_if_a_read_has_changed(records: Records) -> None:
    records.real.stock.insert_one({"_id": 1, "left": 1})

    @records.once()
    async def reserve(key: int) -> str:
        if (await done(records.db.stock.find_one({"_id": 1})))["left"] < 1:
            return "sold out"
        await done(records.pause(0.05))
        await done(records.db.stock.update_one({"_id": 1}, {"$inc": {"left": -1}}))
        return "reserved"

    assert sorted(await records.at_once(reserve, *range(4))) == [
        "reserved",
        "sold out",
        "sold out",
        "sold out",
    ]
    assert records.found("left", "stock") == [0]


Change = Callable[[Any, dict[str, Any]], Any]
CHANGED: dict[str, Change] = {
    "insert_one": lambda c, order: c.insert_one(order),
    "insert_many": lambda c, order: c.insert_many([order]),
    "bulk_write": lambda c, order: c.bulk_write(
        [InsertOne(order), UpdateOne({"sku": 7}, {"$set": {"of": order["lines"]}}, upsert=True)]
    ),
    "find_one": lambda c, order: c.find_one(order),
}


@pytest.mark.parametrize("use", CHANGED.values(), ids=CHANGED)
async def test_what_is_sent_again_is_what_was_sent_whatever_the_handler_has_made_of_it(
    records: Records, use: Change
) -> None:
    records.real.customers.insert_one({"_id": "ann"})

    @records.once()
    async def handle(key: str) -> None:
        order: dict[str, Any] = {"lines": [7]}
        await done(use(records.db.c, order))
        order["lines"].append(8)
        order["id"] = str(order.pop("_id", None))  # as one does for JSON
        with pytest.raises(DuplicateKeyError):  # each time, so that running again would never end
            await records.insert("ann", "customers")

    await done(handle("k"))
    assert records.runs == 1
    assert {str(lines) for name in ("lines", "of") for lines in records.found(name)} <= {
        "[7]",
        "None",
    }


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
async def test_a_document_made_by_an_upsert_keeps_the_id_that_the_handler_has_seen(
    records: Records, upsert: Any
) -> None:
    records.real.customers.insert_one({"_id": "ann"})

    @records.once()
    async def handle(key: str) -> Any:
        await done(upsert(records.db.c))
        made = (await done(records.db.c.find_one({"left": -1})))["_id"]
        with pytest.raises(DuplicateKeyError):
            await records.insert("ann", "customers")
        return made

    made = await done(handle("k"))
    assert records.runs == 1
    assert records.real.c.find_one({"left": -1})["_id"] == made  # type: ignore[index]


EXPECTED: dict[str, Callable[[Any], Any]] = {
    "a duplicate": lambda c: c.insert_one({"_id": 1}),
    "a duplicate of a sparse index": lambda c: c.insert_one({"sku": 7}),
    "a duplicate by an upsert": lambda c: c.update_one(
        {"_id": 9}, {"$set": {"sku": 7}}, upsert=True
    ),
    "a document that is not allowed": lambda c: c.insert_one({"_id": 9, "n": "many"}),
    "members of a list": lambda c: c.insert_many([{"_id": n} for n in range(5)], ordered=False),
    "members of an ordered list": lambda c: c.insert_many([{"_id": n} for n in range(5)]),
    "members of a bulk": lambda c: c.bulk_write(
        [
            UpdateOne({"_id": 1}, {"$inc": {"n": 1}}),
            InsertOne({"_id": 2}),
            UpdateOne({"_id": 8}, {"$set": {"n": 1}}, upsert=True),
        ],
        ordered=False,
    ),
}


@pytest.mark.parametrize("refused", EXPECTED.values(), ids=EXPECTED)
async def test_an_error_that_a_handler_expects_is_as_without_a_record(
    records: Records, refused: Any
) -> None:
    said: list[object] = []

    async def work(collection: Any) -> None:
        await done(collection.insert_one({"_id": "first"}))
        with pytest.raises(PyMongoError) as caught:
            await done(refused(collection))
        said.append(
            (type(caught.value), getattr(caught.value, "code", None), members(caught.value))
        )
        await done(collection.update_one({"_id": 1}, {"$inc": {"n": 10}}))

    @records.once()
    async def handle(key: str) -> None:
        await work(records.db.c)

    left = []
    for run in (lambda: work(records.client[records.real.name].c), lambda: done(handle("k"))):
        records.real.drop_collection("c")
        records.real.create_collection("c", validator={"n": {"$not": {"$type": "string"}}})
        records.real.c.create_index("sku", unique=True, sparse=True)
        records.real.c.insert_many([{"_id": 1, "n": 0, "sku": 7}, {"_id": 2}])
        await run()
        left.append(sorted(records.real.c.find({}, {"_id": 1, "n": 1}), key=repr))
    assert left[0] == left[1]
    assert said[0] == said[1]
    assert records.runs == 1


def members(error: PyMongoError) -> Any:
    """Return what a bulk's error tells of its members."""
    details = getattr(error, "details", None) or {}
    counts = {
        name: count
        for name, count in details.items()
        if name.startswith("n") and isinstance(count, int)
    }
    return counts, [(member["index"], member["code"]) for member in details.get("writeErrors", ())]


async def test_a_cursor_that_gets_its_batches_unasked_goes_on_after_an_expected_error(
    records: Records,
) -> None:
    records.real.source.insert_many([{"_id": number} for number in range(9)])
    records.real.c.insert_one({"_id": 3})
    records.connect(record_ms=2_000, socketTimeoutMS=1_000)

    @records.once()
    async def handle(key: str) -> None:
        rows: Any = records.db.source.find(cursor_type=CursorType.EXHAUST, batch_size=2)
        for _ in range(9):
            with suppress(DuplicateKeyError):
                await done(records.db.c.insert_one(await done(rows.next())))

    await done(handle("k"))
    assert records.found() == [*range(9)]


async def test_what_is_too_much_for_a_transaction_is_not_left_out(records: Records) -> None:
    @records.once()
    async def handle(key: str) -> None:
        with suppress(PyMongoError):  # what is there already is fine
            await done(
                records.db.c.insert_many([{"_id": number} for number in range(9)], ordered=False)
            )

    too_large = fail_command(
        records.real.client, app_name=records.app.name, commands=["insert"], times=1, errorCode=388
    )
    with too_large, pytest.raises(OperationFailure) as caught:
        await done(handle("k"))
    assert "do less in one call" in caught.value.__notes__[0]
    assert records.found() == []


@pytest.mark.parametrize("api", ["sync"], indirect=True)
async def test_what_the_driver_reads_by_itself_is_no_part_of_a_record(records: Records) -> None:
    class ReadsKeys(
        CommandListener
    ):  # as the driver does for encrypted fields, with a client of its own
        def started(self, event: Any) -> None:
            if event.command_name == "find":
                keys.append(records.real.keys.find_one())

        def succeeded(self, event: Any) -> None: ...

        def failed(self, event: Any) -> None: ...

    keys: list[Any] = []
    with MongoClient[dict[str, Any]](
        records.proxy.uri(records.real.name), event_listeners=[ReadsKeys()]
    ) as records.app.client:
        records.app.once(key="key")(
            lambda key: records.app.client[records.real.name].c.find_one({"_id": key})
        )("k")
    assert len(keys) == 3  # the record's entry twice, and its own
