"""Each row of the manual's two tables of errors: those of `@app.once` and of `@app.topic`."""

import asyncio
from collections.abc import Callable
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import pytest
from pymongo.errors import OperationFailure

from saferetry import outside_transaction
from saferetry._worker.consumer.processing.partition import Partition
from saferetry.errors import TransactionUsageError
from saferetry.testing import feed_async
from tests.support import fail_command
from tests.support.service import async_only, sync_only

DOCS = Path(__file__).parents[3] / "docs"
UNAUTHORIZED, UNSUPPORTED, NO_PRIMARY, DISK_FULL = 13, 115, 133, 14031
SHORT_BUDGET_MS = 20


class BusyError(Exception):
    """The exception that the handlers list in `retry_on`."""


@dataclass
class Case:
    """What a handler does with its database, and the error that it meets.

    Attributes:
        code: The server's answer to a delete, which saferetry itself does not send here.
    """

    work: Callable
    error: type[Exception] = OperationFailure
    code: int | None = None


def raising(error):
    def work(_db):
        raise error

    return Case(work, type(error))


def rejected(code):
    return Case(lambda db: db.c.delete_one({}), code=code)


def delete_outside(db):
    with outside_transaction():
        db.c.delete_one({})


OWN = raising(LookupError())
LISTED = raising(BusyError())
DUPLICATE = Case(lambda db: db.c.insert_many([{"_id": 1}, {"_id": 1}]))
CAPPED = Case(lambda db: db.capped.insert_one({}))
SERIES = Case(lambda db: db.series.insert_one({"at": datetime.now(UTC)}))
LISTING = Case(lambda db: db.list_collection_names())
MISSING_INDEX = Case(lambda db: db.c.find_one(hint="dropped"))
COMMAND = Case(lambda db: db.command("ping"), TransactionUsageError)

# By the beginning of a row, the errors of that kind.
ONCE = {
    "Your own exception": [OWN],
    "An exception listed in `retry_on`": [LISTED],
    "An error about the data": [DUPLICATE],
    "[A missing index]": [MISSING_INDEX],
    "What [the server forbids": [CAPPED, SERIES, LISTING],
    "What saferetry refuses": [COMMAND],
    "A transient error": [rejected(NO_PRIMARY)],
    "An error that needs an operator": [rejected(DISK_FULL)],
}
TOPIC = {
    "A transient error": [rejected(NO_PRIMARY)],
    "An exception listed in `retry_on`": [LISTED],
    "An error that needs an operator": [
        *map(rejected, [DISK_FULL, UNAUTHORIZED, UNSUPPORTED]),
        MISSING_INDEX,
    ],
    "Such an error from another cluster": [
        raising(OperationFailure("as another cluster's client raises it", UNAUTHORIZED)),
        Case(delete_outside, code=DISK_FULL),
    ],
    "What saferetry refuses": [COMMAND],
    "What [the server forbids": [CAPPED],
    "[Your own time limit]": [raising(TimeoutError())],
    "Any other exception": [OWN, DUPLICATE],
}
# By what happens beside a healthy partition, and what happens to the worker's only one.
OUTCOMES = {
    ("pauses", "pauses"): "The partition pauses",
    ("pauses", "stops"): "The partition pauses; once all have, the worker stops",
    ("stops", "stops"): "The worker stops",
    ("fails", "fails"): "The message fails",
}


def table(page, header):
    text = (DOCS / page).read_text(encoding="utf-8").partition(header)[2].partition("\n\n")[0]
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in text.splitlines()[2:]]
    return {first: others for first, *others in rows}


ONCE_TABLE = table("transactions.md", "| Error | The handler can catch it and commit |")
TOPIC_TABLE = table("dead-letters.md", "| Error in the handler |")


def documented(rows, beginning):
    [cells] = (cells for text, cells in rows.items() if text.startswith(beginning))
    return cells


def each_case_of(cases):
    pairs = [(row, case) for row, of_row in cases.items() for case in of_row]
    return pytest.mark.parametrize(("row", "case"), pairs)


@pytest.fixture
def provoking(service, admin):
    """Return a function whose result is a context in which a case's work meets its error."""

    def context(case, times=None):
        if case.code is None:
            return nullcontext()
        return fail_command(
            admin, app_name=service.app.name, commands=["delete"], times=times, errorCode=case.code
        )

    return context


def create_collection_for(case, service):
    if case is CAPPED:
        service.plain_db.create_collection("capped", capped=True, size=4096)
    elif case is SERIES:
        service.plain_db.create_collection("series", timeseries={"timeField": "at"})
    elif case is MISSING_INDEX:
        service.plain_db.create_collection("c")


def result_of(call, case):
    """Return the call's result, or None if it raises the case's error."""
    with suppress(case.error):
        return call()


@pytest.mark.parametrize(("rows", "cases"), [(ONCE_TABLE, ONCE), (TOPIC_TABLE, TOPIC)])
def test_each_row_has_its_cases(rows, cases):
    assert len(rows) == len(cases)
    assert all(map(str.startswith, rows, cases, strict=True))


@sync_only
@each_case_of(ONCE)
def test_call_ends_as_its_row_says(service, provoking, row, case):
    create_collection_for(case, service)
    decorate = service.once(retry_on=BusyError)

    @decorate
    async def meets_it_once(key):
        if service.runs == 1:
            case.work(service.db)
        return "committed"

    @decorate
    async def catches_it(key):
        with suppress(case.error):
            case.work(service.db)
        return "committed"

    @service.once(retry_on=BusyError, on_failure=lambda _failure: "failed")
    async def keeps_meeting_it(key):
        case.work(service.db)

    with provoking(case, times=1):
        is_retried = result_of(lambda: meets_it_once("key"), case) == "committed"
    if is_retried:
        service.connect(handler_retry_ms=SHORT_BUDGET_MS)
    with provoking(case):
        can_be_caught = result_of(lambda: catches_it("key"), case) == "committed"
        is_failure = result_of(lambda: keeps_meeting_it("key"), case) == "failed"

    answers = ["Yes" if each else "No" for each in (can_be_caught, is_retried, is_failure)]
    assert answers == documented(ONCE_TABLE, row)
    is_key_used = service.records.count_documents({"_id.handler": {"$regex": "keeps_meeting_it"}})
    assert is_key_used == is_failure


async def outcome_of_message(app, payload):
    try:
        (_letter,) = await feed_async(app, "orders", payload)
    except Exception as error:
        note = error.__notes__[-1]
        if "A consumer would keep retrying" in note:
            return "pauses"
        if "restart the consumer" in note:
            return "stops"
        raise
    return "fails"


@sync_only
@each_case_of(TOPIC)
async def test_message_ends_as_its_row_says(service, provoking, monkeypatch, row, case):
    create_collection_for(case, service)
    if case.code == NO_PRIMARY:
        service.connect(handler_retry_ms=SHORT_BUDGET_MS)
    monkeypatch.setattr("saferetry.testing._consumer._MAX_ATTEMPTS", 2)

    @service.app.topic("orders", retry_on=BusyError, dead_letters="dead")
    def handle(message):
        case.work(service.db)

    with provoking(case):
        alone = await outcome_of_message(service.app, "order")
        monkeypatch.setitem(Partition.__init__.__kwdefaults__, "are_all_blocked", lambda: False)
        beside_another = await outcome_of_message(service.app, "order")
    assert [OUTCOMES[beside_another, alone]] == documented(TOPIC_TABLE, row)


@async_only
@pytest.mark.parametrize("payload", [b"not JSON", b"{}"], ids=["invalid payload", "cancelled task"])
async def test_other_examples_of_the_last_row_fail_the_message(service, payload):
    @service.app.topic("orders", dead_letters="dead")
    async def handle(order: dict):
        task = asyncio.create_task(asyncio.Event().wait())
        task.cancel()
        await task

    assert await outcome_of_message(service.app, payload) == "fails"
