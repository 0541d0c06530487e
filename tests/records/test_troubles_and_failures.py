"""What follows from each trouble of a transaction, and from a handler's own exceptions."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from pymongo.errors import ConnectionFailure, OperationFailure

from saferetry import Failure, events
from saferetry.errors import RefusedInRecordError
from tests.support import fail_command
from tests.support.driving import done
from tests.support.recording import Records

NOT_NOW = [
    24,
    50,
    91,
    112,
    117,
    189,
    251,
    365,
    433,
    449,
    450,
    462,
    509,
    10107,
    11600,
    11601,
    11602,
    13435,
    13436,
    50911,
]


class OwnError(Exception):
    """The handler's."""


TROUBLES: dict[str, Callable[[Records], Any]] = {
    "nothing": lambda records: records.pause(0),
    "not now": lambda records: records.db.c.update_one(
        {"now": False}, {"$set": {"x": 1}}
    ),  # its reply is lost
    "a duplicate": lambda records: records.db.c.insert_one({"_id": "taken"}),
    "an error": lambda records: records.db.c.update_one({}, {"$wrong": 1}),
    "a refusal": lambda records: records.client.admin.command("ping"),
}
ENDS: list[tuple[str, type[Exception] | None, int, type[Exception] | None]] = [
    # the trouble, what the handler raises then; how often it runs, what leaves
    ("nothing", OwnError, 1, OwnError),
    ("nothing", ConnectionFailure, 2, None),
    ("nothing", None, 1, None),
    ("not now", OwnError, 2, OwnError),
    ("not now", None, 2, None),
    ("a duplicate", OwnError, 1, OwnError),
    ("a duplicate", None, 1, OperationFailure),
    ("an error", OwnError, 1, OwnError),
    ("an error", None, 1, OperationFailure),
    ("a refusal", OwnError, 1, OwnError),
    ("a refusal", None, 1, RefusedInRecordError),
]


@pytest.mark.usefixtures("handlers_run_again")
@pytest.mark.parametrize(("trouble", "raised", "runs", "leaves"), ENDS)
async def test_how_a_record_ends(
    records: Records,
    trouble: str,
    raised: type[Exception] | None,
    runs: int,
    leaves: type[Exception] | None,
) -> None:
    records.real.c.insert_one({"_id": "taken"})

    @records.once()
    async def handle(key: str) -> str:
        await records.insert(f"run {records.runs}")
        try:
            await done(TROUBLES[trouble](records))
        except Exception:  # noqa: BLE001, S110 - what people write
            pass
        if raised and (raised is OwnError or records.runs == 1):
            raise raised
        return "done"

    records.proxy.arm(b"now")
    if leaves:
        with pytest.raises(leaves):
            await done(handle("k"))
        assert records.found() == ["taken"]
    else:
        assert await done(handle("k")) == "done"
        assert records.found() == [f"run {runs}", "taken"]
    assert records.runs == runs


async def unwanted(failure: Failure) -> None:
    raise AssertionError(failure)


@pytest.mark.parametrize("code", NOT_NOW)
async def test_what_passes_is_no_failure(records: Records, code: int) -> None:
    @records.once(on_failure=records.api.function(unwanted))
    async def handle(key: str) -> None:
        if key == "second":
            await records.insert(1)
        await done(records.db.c.update_one({"_id": 2}, {"$inc": {"n": 1}}, upsert=True))

    for key in ("first", "second"):  # the statement that fails
        with fail_command(
            records.real.client,
            app_name=records.app.name,
            commands=["update"],
            times=1,
            errorCode=code,
        ):
            await done(handle(key))
    assert records.found("n") == [2, None]


async def test_a_code_of_refused_logins_does_not_pass_where_a_statement_gets_it(
    records: Records,
) -> None:
    records.connect(record_ms=1_000)

    @records.once()
    async def handle(key: str) -> None:
        await records.insert(key)

    await done(handle("first"))
    with fail_command(
        records.real.client, app_name=records.app.name, commands=["insert"], errorCode=8000
    ):  # Atlas: over quota
        records.log.clear()
        with pytest.raises(OperationFailure):
            await done(handle("k"))
    assert records.log.names().count("insert") == 1


async def test_what_retry_on_names_runs_again_while_there_is_time(records: Records) -> None:
    records.connect(record_ms=2_000)

    @records.once(retry_on=(OwnError, LookupError))
    async def handle(key: str) -> None:
        await records.insert(records.runs)
        if records.runs < 4:
            raise (OwnError, KeyError)[records.runs % 2]
        if key == "hopeless":
            raise OwnError

    await done(handle("k"))
    assert records.found() == [4]
    with pytest.raises(OwnError):
        await done(handle("hopeless"))


@pytest.mark.usefixtures("handlers_run_again")
async def test_a_failure_is_dealt_with_in_place_of_the_handler_and_remembered(
    records: Records,
) -> None:
    failures: list[Failure] = []

    async def keep(failure: Failure) -> str | None:
        failures.append(failure)
        lines = failure.arguments["lines"]
        while lines:
            await records.insert(lines.pop(), "failed")
        return "kept" if failure.key == "7" else None

    @records.once(on_failure=records.api.function(keep), name="orders")
    async def handle(key: int, lines: list[int]) -> str:
        await records.insert(1)
        lines.clear()
        raise OwnError("no such article")

    records.proxy.arm(command="insert", skip=2)  # the second insert of `keep`
    for _ in range(2):
        assert await done(handle(7, lines=[1, 2, 3])) == "kept"
        assert await done(handle(8, [])) is None
    assert records.found() == []
    assert records.found(collection="failed") == [1, 2, 3]
    assert [failure.key for failure in failures] == ["7", "7", "8"]
    failure = failures[0]
    assert (failure.handler, set(failure.arguments), failure.attempts) == (
        "orders",
        {"key", "lines"},
        1,
    )
    assert repr(failure.exception) == "OwnError('no such article')"


async def test_a_failure_handler_that_fails_lets_its_error_leave_and_nothing_is_remembered(
    records: Records,
) -> None:
    async def keep(failure: Failure) -> None:
        await records.insert(1)
        raise LookupError(records.runs)

    @records.once(on_failure=records.api.function(keep))
    async def handle(key: str) -> None:
        raise OwnError

    for run in ("1", "2"):
        with pytest.raises(LookupError, match=run):
            await done(handle("k"))
    assert records.found() == records.found(collection="saferetry_records") == []


async def test_a_message_without_its_key_fails_and_the_others_go_on(records: Records) -> None:
    async def keep(failure: Failure) -> None:
        assert (failure.key, failure.attempts, type(failure.exception)) == (None, 0, KeyError)
        await done(records.db.failed.insert_one(dict(failure.arguments["message"])))

    @records.once(lambda message: message["order"], on_failure=records.api.function(keep))
    async def handle(message: dict[str, int]) -> None:
        await records.insert(message["order"])

    for message in ({"order": 1}, {"oder": 2}, {"order": 3}):
        await done(handle(message))
    assert records.found() == [1, 3]
    assert records.found("oder", "failed") == [2]


@pytest.mark.usefixtures("handlers_run_again")
async def test_events_tell_what_happened(records: Records) -> None:
    told: list[Any] = []
    stop = events.listen(told.append)

    @records.once()
    async def handle(key: str) -> None:
        await records.insert(key)
        await records.insert(f"{key}, second")
        if key == "bad":
            raise OwnError

    records.proxy.arm(command="insert", skip=1)
    await done(handle("k"))
    await done(handle("k"))
    with pytest.raises(OwnError):
        await done(handle("bad"))
    stop()
    assert [(event.kind, event.error) for event in told] == [
        ("again", "AutoReconnect"), ("done", None), ("skipped", None), ("failed", "OwnError"),
    ]  # fmt: skip
    assert {(event.app, event.handler) for event in told} == {(records.app.name, "handle")}
