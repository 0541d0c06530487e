"""Client-side BSON encoding and decoding errors do not abort the transaction."""

from collections.abc import Callable
from typing import Any

import pytest
from bson.codec_options import CodecOptions
from bson.datetime_ms import DatetimeMS
from bson.errors import InvalidBSON, InvalidDocument
from pymongo import InsertOne, UpdateOne

from tests.support.driving import done

DEEPLY_NESTED: dict[str, object] = {}
# 5,000 levels are too few: Python 3.13 encodes them, and the server rejects the document.
for _ in range(100_000):
    DEEPLY_NESTED = {"deeper": DEEPLY_NESTED}


@pytest.mark.parametrize(
    "value",
    [object(), "\ud800", 2**64, DEEPLY_NESTED, "x" * 17_000_000],
    ids=["object", "surrogate", "large", "deep", "long"],
)
@pytest.mark.parametrize("position", [0, 1, 2])
@pytest.mark.usefixtures("without_cycle_collector")
async def test_unencodable_document_does_not_abort_the_transaction(service, value, position):
    @service.once()
    async def handle(key: str) -> None:
        for number in range(3):
            with pytest.raises((InvalidDocument, OverflowError, ValueError, RecursionError)):
                await service.insert(number, value=value)
            if number == position:
                await service.insert(f"not {number}")

    await done(handle("k"))
    assert service.stored() == [f"not {position}"]


UNENCODABLE_OPERATIONS: dict[str, Callable[[Any], Any]] = {
    "find": lambda c: c.find({"x": object()}).to_list(),
    "find_one": lambda c: c.find_one({"x": object()}),
    "count": lambda c: c.count_documents({"x": object()}),
    "aggregate": lambda c: c.aggregate([{"$match": {"x": object()}}]),
    "update": lambda c: c.update_many({"x": object()}, {"$set": {"x": 1}}),
    "bulk": lambda c: c.bulk_write(
        [InsertOne({"_id": "first of a bulk"}), UpdateOne({}, {"$set": {"x": object()}})]
    ),
}


@pytest.mark.parametrize("call", UNENCODABLE_OPERATIONS.values(), ids=UNENCODABLE_OPERATIONS)
@pytest.mark.parametrize("is_first", [True, False])
async def test_writes_sent_before_an_encoding_error_are_committed(service, call, is_first):
    @service.once()
    async def handle(key: str) -> None:
        if not is_first:
            await service.insert("before")
        with pytest.raises(InvalidDocument):
            await done(call(service.db.c))

    await done(handle("k"))
    assert service.stored() == ["before"] * (not is_first) + ["first of a bulk"] * (
        call is UNENCODABLE_OPERATIONS["bulk"]
    )


async def test_write_with_an_undecodable_reply_is_committed(service):
    service.plain_db.c.insert_one({"_id": 1, "n": 0, "at": DatetimeMS(2**48)})

    @service.once()
    async def handle(key: str) -> None:
        with pytest.raises(InvalidBSON):
            await done(service.db.c.find_one_and_update({"_id": 1}, {"$inc": {"n": 1}}))

    await done(handle("k"))
    assert service.plain_db.c.count_documents({"n": 1}) == 1


async def test_write_whose_reply_the_document_class_rejects_is_committed(service):
    class WithoutNulls(dict):
        def __setitem__(self, name: str, value: object) -> None:
            if value is None:
                raise ValueError(name)
            super().__setitem__(name, value)

    @service.once()
    async def handle(key: str) -> None:
        collection = service.db.get_collection("c", CodecOptions(WithoutNulls))
        with pytest.raises(ValueError, match="value"):
            await done(collection.find_one_and_update({"_id": 1}, {"$inc": {"n": 1}}, upsert=True))
        await service.insert("last", "others")

    service.proxy.arm(b"last")  # a replay without the upsert would lose it
    await done(handle("k"))
    assert service.stored("n") == [1]
