"""Errors that a handler catches, although the server has aborted the transaction."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
from pymongo import InsertOne, UpdateOne
from pymongo.errors import (
    BulkWriteError,
    ConnectionFailure,
    DuplicateKeyError,
    OperationFailure,
    PyMongoError,
)

from saferetry.errors import TransactionUsageError
from tests.support import fail_command
from tests.support.driving import done
from tests.support.handlers import HandlerError
from tests.support.service import Service

FAULTS: dict[str, Callable[[Service], Any]] = {
    "nothing": lambda service: service.sleep(0),
    # The proxy loses the reply to this update.
    "a lost reply": lambda service: service.db.c.update_one({"now": False}, {"$set": {"x": 1}}),
    "a duplicate": lambda service: service.db.c.insert_one({"_id": "taken"}),
    "an error": lambda service: service.db.c.update_one({}, {"$wrong": 1}),
    "a refusal": lambda service: service.client.admin.command("ping"),
}


OUTCOMES: list[tuple[str, type[Exception] | None, int, type[Exception] | None]] = [
    # Fault, exception the handler then raises, expected runs, exception the caller sees.
    ("nothing", HandlerError, 1, HandlerError),
    ("nothing", ConnectionFailure, 2, None),
    ("nothing", None, 1, None),
    ("a lost reply", HandlerError, 2, HandlerError),
    ("a lost reply", None, 2, None),
    ("a duplicate", HandlerError, 1, HandlerError),
    ("a duplicate", None, 1, OperationFailure),
    ("an error", HandlerError, 1, HandlerError),
    ("an error", None, 1, OperationFailure),
    ("a refusal", HandlerError, 1, TransactionUsageError),
    ("a refusal", None, 1, TransactionUsageError),
]


@pytest.mark.usefixtures("replay_disabled")
@pytest.mark.parametrize(("fault", "raised", "runs", "expected_error"), OUTCOMES)
async def test_outcome_of_a_call_after_a_caught_error(service, fault, raised, runs, expected_error):
    service.plain_db.c.insert_one({"_id": "taken"})

    @service.once()
    async def handle(key: str) -> str:
        await service.insert(f"run {service.runs}")
        try:
            await done(FAULTS[fault](service))
        except Exception:  # noqa: BLE001, S110 - as real handlers do
            pass
        if raised and (raised is HandlerError or service.runs == 1):
            raise raised
        return "done"

    if fault == "a lost reply":
        service.proxy.arm(b"now")
    if expected_error:
        with pytest.raises(expected_error):
            await done(handle("k"))
        assert service.stored() == ["taken"]
    else:
        assert await done(handle("k")) == "done"
        assert service.stored() == [f"run {runs}", "taken"]
    assert service.runs == runs


FAILING_WRITES: dict[str, Callable[[Any], Any]] = {
    "a duplicate": lambda c: c.insert_one({"_id": 1}),
    "a duplicate of a sparse index": lambda c: c.insert_one({"sku": 7}),
    "a duplicate by an upsert": lambda c: c.update_one(
        {"_id": 9}, {"$set": {"sku": 7}}, upsert=True
    ),
    "a validation failure": lambda c: c.insert_one({"_id": 9, "n": "many"}),
    "unordered insert_many": lambda c: c.insert_many([{"_id": n} for n in range(5)], ordered=False),
    "ordered insert_many": lambda c: c.insert_many([{"_id": n} for n in range(5)]),
    "unordered bulk_write": lambda c: c.bulk_write(
        [
            UpdateOne({"_id": 1}, {"$inc": {"n": 1}}),
            InsertOne({"_id": 2}),
            UpdateOne({"_id": 8}, {"$set": {"n": 1}}, upsert=True),
        ],
        ordered=False,
    ),
}


def bulk_error_summary(error: PyMongoError) -> Any:
    """Return a bulk error's counts, and the index and code of each write error."""
    details = getattr(error, "details", None) or {}
    counts = {
        name: count
        for name, count in details.items()
        if name.startswith("n") and isinstance(count, int)
    }
    return counts, [(member["index"], member["code"]) for member in details.get("writeErrors", ())]


@pytest.mark.parametrize("failing_write", FAILING_WRITES.values(), ids=FAILING_WRITES)
async def test_caught_write_error_behaves_as_outside_a_transaction(service, failing_write):
    errors: list[object] = []

    async def work(collection: Any) -> None:
        await done(collection.insert_one({"_id": "first"}))
        with pytest.raises(PyMongoError) as caught:
            await done(failing_write(collection))
        errors.append(
            (
                type(caught.value),
                getattr(caught.value, "code", None),
                bulk_error_summary(caught.value),
            )
        )
        await done(collection.update_one({"_id": 1}, {"$inc": {"n": 10}}))

    @service.once()
    async def handle(key: str) -> None:
        await work(service.db.c)

    documents = []
    for run in (lambda: work(service.client[service.plain_db.name].c), lambda: done(handle("k"))):
        service.plain_db.drop_collection("c")
        service.plain_db.create_collection("c", validator={"n": {"$not": {"$type": "string"}}})
        service.plain_db.c.create_index("sku", unique=True, sparse=True)
        service.plain_db.c.insert_many([{"_id": 1, "n": 0, "sku": 7}, {"_id": 2}])
        await run()
        documents.append(sorted(service.plain_db.c.find({}, {"_id": 1, "n": 1}), key=repr))
    assert documents[0] == documents[1]
    assert errors[0] == errors[1]
    assert service.runs == 1


@pytest.mark.parametrize("caught", [DuplicateKeyError, BaseException])
@pytest.mark.parametrize("field", ["_id", "number", "at.place"])
async def test_handler_can_find_a_free_number_by_catching_duplicate_key_errors(
    service, caught, field
):
    def document(number: int) -> dict[str, Any]:
        return {"_id": 77, "number": 77} | (
            {"at": {"place": number}} if field == "at.place" else {field: number}
        )

    if field != "_id":
        service.plain_db.c.create_index(field, unique=True)
    service.plain_db.c.insert_many([document(number) | {"_id": number} for number in range(5)])

    @service.once()
    async def handle(key: str) -> int:
        number = 0
        while True:
            try:
                await done(service.db.c.insert_one(document(number)))
            except caught:
                number += 1
            else:
                return number

    assert await done(handle("k")) == 5
    assert len(service.stored()) == 6


async def test_bulk_write_errors_cause_no_backoff(service, driven_clock):
    service.plain_db.c.insert_many([{"_id": number} for number in range(100)])

    @service.once()
    async def handle(key: str) -> int:
        with pytest.raises(BulkWriteError) as caught:
            await done(
                service.db.c.insert_many([{"_id": number} for number in range(200)], ordered=False)
            )
        return len(caught.value.details["writeErrors"])

    assert await done(handle("k")) == 100
    assert sum(driven_clock.waits) < 1  # a backoff after each error would add up to 23 seconds
    assert len(service.stored()) == 200


async def test_transaction_too_large_fails_the_call_even_if_caught(service):
    @service.once()
    async def handle(key: str) -> None:
        # The handler means to ignore documents that already exist.
        with suppress(PyMongoError):
            await done(
                service.db.c.insert_many([{"_id": number} for number in range(9)], ordered=False)
            )

    too_large = fail_command(
        service.plain_db.client,
        app_name=service.app.name,
        commands=["insert"],
        times=1,
        errorCode=388,
    )
    with too_large, pytest.raises(OperationFailure) as caught:
        await done(handle("k"))
    assert "do less in one call" in caught.value.__notes__[0]
    assert service.stored() == []


@pytest.mark.usefixtures("replay_disabled")
async def test_caught_failure_of_a_nested_call_that_cannot_be_undone_fails_the_call(service):
    @service.once()
    async def nested(key):
        await service.insert("half")
        raise HandlerError

    @service.once()
    async def handle(key):
        await service.insert(key)
        with suppress(HandlerError):
            await done(nested(key))

    with pytest.raises(HandlerError):
        await done(handle("k"))
    assert service.stored() == []
