"""Handlers as people write them: what they do in MongoDB takes effect once, however often they run."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pymongo
import pytest
from bson.datetime_ms import DatetimeMS
from bson.errors import InvalidBSON, InvalidDocument
from pymongo import InsertOne, UpdateOne
from pymongo.errors import (
    AutoReconnect,
    BulkWriteError,
    DuplicateKeyError,
    ExecutionTimeout,
    PyMongoError,
)

from saferetry.errors import KeyReusedError
from tests.support import Mongod
from tests.support.driving import done
from tests.support.recording import Records


async def count(records: Records) -> None:
    """Count in a document that all records share."""
    await done(records.db.totals.update_one({"_id": 1}, {"$inc": {"n": 1}}, upsert=True))


@pytest.mark.parametrize("by_name", [False, True])
@pytest.mark.usefixtures("handlers_run_again")
async def test_a_handler_may_use_up_its_argument(records: Records, by_name: bool) -> None:
    @records.once()
    async def handle(key: str, message: dict[str, list[int]]) -> None:
        while message["lines"]:
            await records.insert(message["lines"].pop())

    records.proxy.arm(command="insert", skip=2)
    message = {"lines": [1, 2, 3, 4]}
    await done(handle("k", message=message) if by_name else handle("k", message))
    assert records.found() == [1, 2, 3, 4]


async def test_after_an_error_the_callers_documents_are_as_before_since_it_may_call_again(
    records: Records,
) -> None:
    @records.once()
    async def handle(key: str, order: dict[str, Any]) -> None:
        order["state"] = "new"
        await done(records.db.c.insert_one(order))
        raise ValueError

    order = {"sku": 7}
    with pytest.raises(ValueError):  # noqa: PT011
        await done(handle("k", order))
    assert order == {"sku": 7}


@pytest.mark.usefixtures("handlers_run_again")
async def test_the_callers_documents_are_as_the_last_execution_has_left_them(
    records: Records,
) -> None:
    @records.once()
    async def handle(key: str, order: dict[str, Any], numbers: list[int]) -> None:
        numbers.append(records.runs)
        await done(records.db.c.insert_one(order))
        await records.insert("last", "others")

    order: dict[str, Any] = {"sku": 7}
    numbers: list[int] = []
    records.proxy.arm(b"last")
    await done(handle("k", order, numbers))
    assert records.found() == [order["_id"]]
    assert numbers == [records.runs] == [2]


async def test_consumers_that_use_up_messages_and_meet_in_one_document_lose_none(
    records: Records,
) -> None:
    @records.once(lambda message: message["key"])
    async def handle(message: dict[str, Any]) -> None:
        while message["lines"]:
            await records.insert(f"{message['key']}/{message['lines'].pop()}")
            await count(records)

    for first in range(0, 16, 4):
        await records.at_once(
            handle, *({"key": key, "lines": [1, 2, 3]} for key in range(first, first + 4))
        )
    assert len(records.found()) == 48
    assert records.found("n", "totals") == [48]


@pytest.mark.usefixtures("handlers_run_again")
@pytest.mark.parametrize(
    ("caught", "calls"), [(AutoReconnect, 6), (Exception, 6), (BaseException, 8)]
)
async def test_a_loop_until_it_works_ends(
    records: Records, caught: type[BaseException], calls: int
) -> None:
    called = []

    @records.once()
    async def handle(key: str) -> None:
        for number in range(3):
            while True:
                called.append(number)
                try:
                    await records.insert(number)
                    break
                except caught:
                    pass

    records.proxy.arm(command="insert", skip=1)
    await done(handle("k"))
    assert records.found() == [0, 1, 2]
    assert (
        len(called) == calls
    )  # after the lost reply the handler is left at its next operation, if it lets itself be left


@pytest.mark.parametrize("caught", [DuplicateKeyError, BaseException])
@pytest.mark.parametrize("field", ["_id", "number", "at.place"])
async def test_the_next_free_number_is_found(
    records: Records, caught: type[BaseException], field: str
) -> None:
    def document(number: int) -> dict[str, Any]:
        return {"_id": 77, "number": 77} | (
            {"at": {"place": number}} if field == "at.place" else {field: number}
        )

    if field != "_id":
        records.real.c.create_index(field, unique=True)
    records.real.c.insert_many([document(number) | {"_id": number} for number in range(5)])

    @records.once()
    async def handle(key: str) -> int:
        number = 0
        while True:
            try:
                await done(records.db.c.insert_one(document(number)))
            except caught:
                number += 1
            else:
                return number

    assert await done(handle("k")) == 5
    assert len(records.found()) == 6


async def test_a_handler_called_by_another_one_takes_part_in_it_once(records: Records) -> None:
    @records.once("line")
    async def book(line: int) -> int:
        await done(records.db.c.insert_one({"line": line}))
        return line * 10

    @records.once()
    async def order(key: str, lines: list[int]) -> list[int]:
        return [await done(book(line)) for line in lines]

    await done(book(2))
    records.proxy.arm(command="insert", skip=2)
    assert await done(order("k", [1, 2, 3])) == [10, 20, 30]
    assert await done(book(3)) == 30
    assert records.found("line") == [1, 2, 3]


async def test_a_handler_that_fails_inside_another_one_leaves_nothing_half_done(
    records: Records,
) -> None:
    @records.once("line")
    async def book(line: int) -> None:
        await records.insert(line)
        if line == 1:
            raise ValueError(line)

    @records.once()
    async def order(key: str) -> None:
        for line in range(3):
            with suppress(ValueError):
                await done(book(line))

    await done(order("k"))
    assert records.found() == [0, 2]
    with pytest.raises(ValueError, match="1"):
        await done(book(1))


@pytest.mark.parametrize("api", ["async"], indirect=True)
async def test_a_handler_given_up_inside_another_one_leaves_nothing_half_done(
    records: Records,
) -> None:
    @records.once()
    async def pay(key: str) -> None:
        await records.insert("from")
        await asyncio.sleep(0.3)
        await records.insert("to")

    @records.once()
    async def checkout(key: str) -> str:
        await records.insert(key)
        try:
            await (at_most if key == "first" else shielded)("7")
        except TimeoutError:
            return "later"
        return "paid"

    async def at_most(key: str) -> None:
        async with asyncio.timeout(0.1):
            await pay(key)

    async def shielded(key: str) -> None:
        await asyncio.wait_for(asyncio.shield(pay(key)), 0.1)

    assert await checkout("first") == "later"
    assert records.found() == ["first"]
    assert await checkout("second") == "later"  # goes on, and is waited for
    assert records.found() == ["first", "from", "second", "to"]
    await pay("7")
    assert records.found() == ["first", "from", "second", "to"]


async def test_a_handler_may_call_itself(records: Records) -> None:
    @records.once()
    async def handle(key: str, depth: int) -> None:
        await records.insert(depth)
        if depth:
            await done(handle(key, depth - 1))

    await done(handle("k", 3))
    await done(handle("k", 3))
    assert records.found() == [0, 1, 2, 3]


@pytest.mark.parametrize("key", ["customer", lambda customer, amount: "constant"])
async def test_two_records_that_share_a_key_are_told_apart(records: Records, key: object) -> None:
    @records.once(key)
    async def handle(customer: int, amount: int) -> None:
        await records.insert(amount)

    await done(handle(7, 1))
    await done(handle(amount=1, customer=7))
    with pytest.raises(KeyReusedError, match="same="):
        await done(handle(customer=7, amount=2))
    assert records.found() == [1]


async def test_a_record_that_writes_nothing_leaves_no_entry_and_commits_nothing(
    records: Records,
) -> None:
    @records.once()
    async def handle(key: str) -> None:
        await done(records.db.c.find_one({"wanted": key}))

    await done(handle("k"))
    assert not {"insert", "commitTransaction"} & set(records.log.names())


async def test_what_comes_before_a_busy_document_is_done_once(records: Records) -> None:
    records.connect(record_ms=300)
    records.real.totals.insert_one({"_id": 1, "n": 0})

    @records.once()
    async def handle(key: int) -> None:
        await done(records.pause(0.02))  # a slow service
        await count(records)
        await done(records.pause(0.06))

    await records.at_once(handle, *range(8))
    assert records.found("n", "totals") == [8]
    assert records.runs == 8


async def test_a_document_held_for_longer_than_a_record_may_take_fails_nobody(
    records: Records,
) -> None:
    records.connect(record_ms=300)

    @records.once()
    async def handle(key: int) -> None:
        await records.insert(key)
        with pymongo.timeout(20):  # a conflict is not the fault of this limit
            await count(records)
        await done(records.pause(0.1))

    await records.at_once(handle, *range(8))
    assert records.found("n", "totals") == [8]


@pytest.mark.parametrize("is_unique", [False, True])
async def test_requests_at_once_get_the_same_receipt_whatever_the_handlers_own_guard(
    records: Records, is_unique: bool
) -> None:
    if is_unique:
        records.real.c.create_index("order", unique=True)

    @records.once("order")
    async def handle(order: int) -> str | None:
        if not is_unique and await done(records.db.c.find_one({"order": order})):
            return None
        await done(
            records.db.c.insert_one({"order": order})
        )  # a duplicate is an error of the handler
        return f"receipt {order}"

    for order in range(8):
        assert await records.at_once(handle, order, order, order) == [f"receipt {order}"] * 3
    assert records.found("order") == list(range(8))


DEEP: dict[str, object] = {}
for _ in range(100_000):  # Python 3.13 can encode 5,000, which the server refuses
    DEEP = {"deeper": DEEP}


@pytest.mark.parametrize(
    "value",
    [object(), "\ud800", 2**64, DEEP, "x" * 17_000_000],
    ids=["object", "surrogate", "large", "deep", "long"],
)
@pytest.mark.parametrize("place", [0, 1, 2])
async def test_a_document_that_cannot_be_encoded_dooms_nothing(
    records: Records, value: object, place: int
) -> None:
    @records.once()
    async def handle(key: str) -> None:
        for number in range(3):
            with pytest.raises((InvalidDocument, OverflowError, ValueError, RecursionError)):
                await records.insert(number, value=value)
            if number == place:
                await records.insert(f"not {number}")

    await done(handle("k"))
    assert records.found() == [f"not {place}"]


UNREADABLE: dict[str, Callable[[Any], Any]] = {
    "find": lambda c: c.find({"x": object()}).to_list(),
    "find_one": lambda c: c.find_one({"x": object()}),
    "count": lambda c: c.count_documents({"x": object()}),
    "aggregate": lambda c: c.aggregate([{"$match": {"x": object()}}]),
    "update": lambda c: c.update_many({"x": object()}, {"$set": {"x": 1}}),
    "bulk": lambda c: c.bulk_write(
        [InsertOne({"_id": "first of a bulk"}), UpdateOne({}, {"$set": {"x": object()}})]
    ),
}


@pytest.mark.parametrize("call", UNREADABLE.values(), ids=UNREADABLE)
@pytest.mark.parametrize("is_first", [True, False])
async def test_what_was_sent_is_kept_and_what_was_not_is_no_error_of_the_transaction(
    records: Records, call: Callable[[Any], Any], is_first: bool
) -> None:
    @records.once()
    async def handle(key: str) -> None:
        if not is_first:
            await records.insert("before")
        with pytest.raises(InvalidDocument):
            await done(call(records.db.c))

    await done(handle("k"))
    assert records.found() == ["before"] * (not is_first) + ["first of a bulk"] * (
        call is UNREADABLE["bulk"]
    )


async def test_a_write_whose_reply_cannot_be_decoded_is_kept(records: Records) -> None:
    records.real.c.insert_one({"_id": 1, "n": 0, "at": DatetimeMS(2**48)})

    @records.once()
    async def handle(key: str) -> None:
        with pytest.raises(InvalidBSON):
            await done(records.db.c.find_one_and_update({"_id": 1}, {"$inc": {"n": 1}}))

    await done(handle("k"))
    assert records.real.c.count_documents({"n": 1}) == 1


async def test_a_read_given_up_by_the_handlers_own_limit_is_as_without_a_record(
    records: Records,
) -> None:
    records.real.c.insert_many([{"_id": number} for number in range(20)])

    @records.once()
    async def handle(key: str) -> str:
        await records.insert("first")
        with pytest.raises(ExecutionTimeout):
            await done(records.db.c.find_one({"$where": "sleep(20)||false"}, max_time_ms=20))
        return "no answer"

    assert await done(handle("k")) == "no answer"
    assert records.runs == 1
    assert "first" in records.found()


async def test_a_limit_around_a_call_ends_it_in_time(records: Records) -> None:
    @records.once()
    async def handle(key: str) -> None:
        await records.insert(1)
        await done(records.pause(0.2))
        await records.insert(2)

    began = time.monotonic()
    with pymongo.timeout(0.1), pytest.raises(PyMongoError):
        await done(handle("k"))
    assert time.monotonic() - began < 2
    assert records.found() == []


async def test_many_refused_members_of_a_bulk_take_no_waiting(records: Records) -> None:
    records.real.c.insert_many([{"_id": number} for number in range(100)])

    @records.once()
    async def handle(key: str) -> int:
        with pytest.raises(BulkWriteError) as caught:
            await done(
                records.db.c.insert_many([{"_id": number} for number in range(200)], ordered=False)
            )
        return len(caught.value.details["writeErrors"])

    began = time.monotonic()
    assert await done(handle("k")) == 100
    assert time.monotonic() - began < 10  # with a wait for each: 23
    assert len(records.found()) == 200


async def test_another_cluster_is_written_to_as_without_a_record(
    records: Records, standalone: Mongod
) -> None:
    other = records.api.client(standalone.uri)[records.real.name]

    @records.once()
    async def handle(key: str) -> None:
        await records.insert(1)
        await done(other.log.insert_one({"_id": key}))
        assert await done(other.log.find_one({"_id": key}))

    await done(handle("k"))
    assert records.found() == [1]
