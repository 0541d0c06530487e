"""Concurrent calls with the same idempotency key take effect once and share the result."""

import threading
from contextlib import ExitStack
from functools import partial

import pymongo
import pytest
from pymongo.errors import PyMongoError

from saferetry import events
from tests.support import PATIENCE, fail_command
from tests.support.driving import done
from tests.support.handler_process import call_in_child_process
from tests.support.handlers import counting_handler
from tests.support.service import sync_only


@pytest.mark.parametrize("is_unique", [False, True])
async def test_duplicates_share_the_result_despite_the_handlers_own_duplicate_check(
    service, is_unique
):
    if is_unique:
        service.plain_db.c.create_index("order", unique=True)

    @service.once("order")
    async def handle(order: int) -> str | None:
        if not is_unique and await done(service.db.c.find_one({"order": order})):
            return None
        # The handler does not catch DuplicateKeyError.
        await done(service.db.c.insert_one({"order": order}))
        return f"receipt {order}"

    for order in range(8):
        assert (
            await service.call_concurrently(handle, order, order, order) == [f"receipt {order}"] * 3
        )
    assert service.stored("order") == list(range(8))


async def test_duplicate_that_waited_does_not_finish_the_handler(service, admin):
    completed: list[str] = []
    majority_lag = partial(admin.admin.command, "configureFailPoint", "disableSnapshotting")

    @service.once()
    async def handle(key: str) -> str:
        while key == "k" and service.runs < 6:  # until all five calls have begun
            await done(service.sleep(0.01))
        await done(service.db.totals.update_one({"_id": 1}, {"$inc": {"n": 1}}, upsert=True))
        # Simulate a call to a payment service.
        await done(service.sleep(0.6))
        completed.append(key)
        return "paid"

    await done(handle("first"))

    def catch_up() -> None:
        majority_lag(mode="off")
        service.plain_db.ticks.insert_one({})

    # The winner's locks are released before its record is majority-committed.
    majority_lag(mode="alwaysOn")
    timer = threading.Timer(2.5, catch_up)
    timer.start()
    try:
        assert await service.call_concurrently(handle, *["k"] * 5) == ["paid"] * 5
    finally:
        timer.join()
    assert completed == ["first", "k"]


@pytest.mark.usefixtures("as_separate_processes", "patient_aborts")
async def test_duplicate_waits_for_a_slow_call(service):
    @service.once()
    async def pay(key: str) -> int:
        await service.insert(key)
        # Longer than a call with another key would wait before reaping the transaction.
        await done(service.sleep(5 if key == "k" else 0))
        return service.runs

    await done(pay("another"))
    first, *others = await service.call_concurrently(pay, *["k"] * 3)
    assert others == [first, first]
    assert service.runs == 4
    assert service.log.sends("killSessions") == 0


@sync_only
async def test_duplicates_in_separate_processes_commit_once_and_share_the_result(
    service, processes
):
    barrier = processes.Barrier(3)
    results = processes.SimpleQueue()
    arguments = (service.proxy.uri(service.plain_db.name), service.app.name, "k", barrier, results)
    children = [processes.Process(target=call_in_child_process, args=arguments) for _ in range(3)]
    for child in children:
        child.start()
    for child in children:
        child.join(PATIENCE)
    runs, returned = zip(*(results.get() for _ in children), strict=True)
    assert (max(runs), returned) == (1, ("did k",) * 3)
    assert service.stored("n", "totals") == [2]


async def test_failed_record_lookup_after_a_slow_statement_does_not_fail_the_call(
    service, driven_clock
):
    """The lookup follows a statement that was slow and has also restarted the transaction."""
    handle = counting_handler(service)
    await done(handle("first"))
    with ExitStack() as stack:
        refused = fail_command(
            service.plain_db.client,
            app_name=service.app.name,
            commands=["find"],
            times=1,
            errorCode=13,
        )

        def delay_and_refuse_lookup() -> None:
            driven_clock.advance(1)
            stack.enter_context(refused)

        service.proxy.arm(command="update", on_hit=delay_and_refuse_lookup)
        assert await done(handle("k")) == "did k"
    assert (service.runs, service.stored("n", "totals")) == (2, [2])


@pytest.mark.deadline_may_pass_first
@pytest.mark.parametrize("is_early", [True, False])
async def test_handler_error_is_not_raised_unless_the_record_could_be_checked(service, is_early):
    """A concurrent call may have committed: a successful payment must not be reported as failed."""

    @service.once()
    async def handle(key: str) -> None:
        await service.insert(key)
        if key == "k":
            service.proxy.arm(mode="silent")
            has_raised.set()
            raise ValueError

    has_raised = threading.Event()
    # Only the caller's timeout can end the call.
    service.connect(handler_retry_ms=3_600_000, socketTimeoutMS=0)
    await done(handle("first"))
    if is_early:
        service.proxy.arm(mode="silent")
    emitted: list[events.Event] = []
    stop = events.listen(emitted.append)
    for seconds in (0.5, 4, 32):  # until one has sufficed to reach the handler's error
        with pytest.raises(PyMongoError) as caught, pymongo.timeout(seconds):
            await done(handle("k"))
        if is_early or has_raised.is_set():
            break
        service.plain_db.client.admin.command("killAllSessions", [])
    stop()
    service.proxy.recover()
    # Otherwise the transaction keeps its locks until another writer waits for them.
    service.plain_db.client.admin.command("killAllSessions", [])
    assert isinstance(caught.value.__cause__, ValueError) != is_early
    assert "all or not at all" in str(caught.value.__notes__)
    assert len(caught.value.__notes__) == 1
    assert {event.kind for event in emitted} <= {"again", "failed"}
