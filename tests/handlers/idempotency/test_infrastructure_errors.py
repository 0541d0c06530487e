"""Only errors about the data or the command reach `on_failure`."""

from contextlib import suppress
from typing import Any

import pytest
from pymongo.errors import AutoReconnect, OperationFailure, PyMongoError

from saferetry._base.error_codes import classify
from tests.handlers.idempotency.fallback import once_with_fallback
from tests.support import fail_command
from tests.support.driving import done
from tests.support.handlers import HandlerError
from tests.support.service import Service, sync_only

BAD_VALUE = 2
TRANSACTION_TOO_LARGE = 257
# Written out, so that blaming a message for a further code takes a change here too.
REQUEST_CODES = {
    2, 4, 9, 14, 15, 16, 20, 21, 22, 26, 27, 28, 29, 30, 34, 40, 47, 48, 52, 53, 54, 55, 56, 57, 59,
    61, 66, 67, 68, 72, 73, 85, 86, 111, 115, 116, 121, 139, 146, 159, 166, 167, 168, 170, 171, 181,
    197, 201, 207, 224, 232, 238, 241, 257, 263, 271, 291, 292, 323, 324, 357, 378, 388, 510, 511,
    10003, 10334, 11000, 13113, 13297, 40413, 40414, 40415,
}  # fmt: skip
# The server does not support the operation, or lacks its index.
UNSUPPORTED_CODES = {27, 59, 115, 238, 323, 324}
NAMED_CODES = REQUEST_CODES | {
    *range(1, 463), 509, 8000, 9001, 10058, 10107, 11600, 11601, 11602, 12586, 12587, 13388, 13435,
    13436, 14031, 28769, 31082, 46841, 50768, 50915, 56846, 57986, 91331, 640570, 640571, 4938500,
    10045600, 10171600,
}  # fmt: skip
# A failpoint that raises one of these can crash the server: most need extra information.
NOT_INJECTABLE = {
    65, 121, 150, 169, 227, 236, 249, 271, 283, 284, 304, 320, 321, 330, 343, 346, 348, 351, 353,
    356, 359, 361, 381, 382, 409, 413, 435, 446, 11000, 13388,
}  # fmt: skip


def failing(service: Service, command: str, code: int, **options: Any) -> Any:
    return fail_command(
        service.plain_db.client,
        app_name=service.app.name,
        commands=[command],
        errorCode=code,
        **options,
    )


@pytest.mark.slow  # makes hundreds of calls
@sync_only
async def test_every_named_code_is_blamed_retried_or_raised(service):
    @once_with_fallback(service)
    async def handle(key: int) -> str:
        await service.insert(key)
        return "done"

    outcomes = {0: handle(0)}
    expected = {0: "done"}
    for code in sorted(NAMED_CODES):
        assert classify(OperationFailure("", code)).is_infrastructure == (code not in REQUEST_CODES)
        if code in NOT_INJECTABLE:
            continue
        service.log.clear()
        with failing(service, "insert", code, times=1):
            try:
                outcomes[code] = handle(code)
            except PyMongoError:
                outcomes[code] = "raised"
        reply = {event.command_name: event.failure for event in service.log.failures}["insert"]
        if code in UNSUPPORTED_CODES:
            expected[code] = "raised"
        elif code in REQUEST_CODES:
            expected[code] = "blamed"
        elif "code" not in reply or classify(OperationFailure("", reply["code"], reply)).may_pass:
            expected[code] = "done"  # for some codes the server closes the connection
        else:
            expected[code] = "raised"
    assert outcomes == expected
    assert set(service.stored()) == {code for code in outcomes if outcomes[code] == "done"}


@pytest.mark.parametrize("code", [133, 290], ids=["no primary", "lifetime exceeded"])
async def test_unlabelled_transient_error_is_replayed(service, code):
    @once_with_fallback(service)
    async def handle(key: str) -> str:
        await service.insert(1)
        await done(service.db.c.update_one({"_id": 1}, {"$inc": {"n": 1}}))
        return "done"

    with failing(service, "update", code, times=1, errorLabels=[]):
        assert await done(handle("k")) == "done"
    assert (service.stored("n"), service.runs) == ([1], 1)


@pytest.mark.parametrize("reaction", ["swallows", "replaces", "nests", "commits"])
async def test_full_disk_is_raised_whatever_the_handler_does(service, reaction):
    @once_with_fallback(service)
    async def inner(key: str) -> None:
        await service.insert(1)

    @once_with_fallback(service)
    async def handle(key: str) -> str:
        try:
            await done(inner(key) if reaction == "nests" else service.insert(1))
        except OperationFailure:
            if reaction == "replaces":
                raise HandlerError from None
        return "done"

    command = "commitTransaction" if reaction == "commits" else "insert"
    with failing(service, command, 14031, times=1), pytest.raises(OperationFailure) as raised:
        await done(handle("k"))
    assert raised.value.code == 14031
    assert service.stored(collection="saferetry_records") == []
    assert await done(handle("k")) == "done"
    assert service.stored() == [1]


@pytest.mark.parametrize("command", ["find", "update", "insert"], ids=["lookup", "own", "record"])
async def test_overloaded_server_gets_only_the_drivers_retries(service, command):
    service.connect(handler_retry_ms=2_000)

    @once_with_fallback(service)
    async def handle(key: str) -> None:
        await done(service.db.c.update_one({"_id": 1}, {"$inc": {"n": 1}}, upsert=True))

    labels = ["SystemOverloadedError", "RetryableError"]
    with failing(service, command, 462, errorLabels=labels), pytest.raises(OperationFailure):
        await done(handle("k"))
    assert service.log.sends(command) == 3


@pytest.mark.parametrize("is_nested", [False, True])
async def test_wrapped_outage_of_another_cluster_is_not_blamed(service, is_nested):
    @once_with_fallback(service)
    async def inner(key: str) -> None:
        raise HandlerError from ExceptionGroup("tasks", [AutoReconnect()])

    @once_with_fallback(service)
    async def outer(key: str) -> None:
        await done(inner(key))

    with suppress(HandlerError):
        await done((outer if is_nested else inner)("k"))
    assert service.stored(collection="saferetry_records") == []


async def test_outage_that_the_caller_is_handling_does_not_excuse_a_failure(service):
    @once_with_fallback(service)
    async def handle(key: str) -> None:
        raise HandlerError

    try:
        raise AutoReconnect
    except AutoReconnect:
        assert await done(handle("k")) == "blamed"


async def test_published_messages_that_make_the_transaction_too_large_are_blamed(service):
    @once_with_fallback(service)
    async def handle(key: str) -> None:
        await service.insert(key)
        service.app.publish("receipts", key)

    outbox = service.plain_db.saferetry_outbox
    with failing(service, "insert", TRANSACTION_TOO_LARGE, namespace=outbox.full_name):
        assert await done(handle("k")) == "blamed"
    assert (service.stored(), outbox.count_documents({})) == ([], 0)


@pytest.mark.parametrize("publishes", [False, True])
async def test_rejected_record_is_not_blamed_on_the_handler(service, publishes):
    @once_with_fallback(service)
    async def handle(key: str) -> None:
        await service.insert(key)
        if publishes:
            service.app.publish("receipts", key)

    code = BAD_VALUE if publishes else TRANSACTION_TOO_LARGE
    with (
        failing(service, "insert", code, namespace=service.records.full_name, times=1),
        pytest.raises(OperationFailure) as caught,
    ):
        await done(handle("k"))
    assert caught.value.code == code
    assert service.stored() == service.stored(collection="saferetry_records") == []


async def test_failure_is_not_blamed_if_elections_overturn_it_until_the_time_is_up(
    service, driven_clock, monkeypatch
):
    def has_failed_over(*_args: object) -> bool:
        driven_clock.advance(3_600)
        return service.runs <= 2

    @once_with_fallback(service)
    async def handle(key: str) -> None:
        await service.insert(key)
        raise HandlerError

    monkeypatch.setattr("saferetry._engine.attempt.confirmation.has_failed_over", has_failed_over)
    with pytest.raises(HandlerError, match="the call can be repeated"):
        await done(handle("k"))
    assert service.runs == 2
    assert service.stored() == service.stored(collection="saferetry_records") == []


async def test_sort_without_its_temporary_file_leaves_the_key_unused(service):
    @once_with_fallback(service)
    async def handle(key):
        await done(service.db.c.aggregate([{"$sort": {"n": 1}}]))
        return "done"

    for code in (16817, 16818, 16821, 51049, 5479100, 5642403):
        with failing(service, "aggregate", code, times=1), pytest.raises(OperationFailure):
            await done(handle("k"))
    assert await done(handle("k")) == "done"
