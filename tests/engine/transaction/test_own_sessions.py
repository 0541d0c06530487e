"""Sessions and transactions that a handler's own code starts join the handler's transaction."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from contextvars import copy_context

import pytest
from pymongo.errors import DuplicateKeyError, InvalidOperation, OperationFailure

from saferetry._engine.transaction.transaction import ServerTransaction
from saferetry.errors import TransactionUsageError
from tests.support import PATIENCE, fail_command
from tests.support.driving import done
from tests.support.service import async_only, sync_only
from tests.support.sessions import entered, own_transaction

pytestmark = [pytest.mark.extended, pytest.mark.both_runners]


async def insert(service, _id, session):
    await done(service.db.c.insert_one({"_id": _id}, session=session))


@pytest.mark.parametrize("style", ["session", "bind", "with_transaction"])
async def test_own_session_commits_and_rolls_back_with_the_handler(service, style):
    service.connect(w="majority", readPreference="secondaryPreferred")

    async def work(session):
        collection = service.db.c
        await done(collection.insert_many([{"_id": n} for n in (1, 2, 3)], session=session))
        found = collection.find(session=session, batch_size=2)
        aggregated = await done(collection.aggregate([], session=session, batchSize=2))
        with suppress(DuplicateKeyError):  # both cursors must survive the replay
            await done(found.next())
            await insert(service, 0, session)
        assert len(await done(found.to_list())) == 3
        assert len(await done(aggregated.to_list())) == 4
        assert await done(collection.estimated_document_count()) == 4

    @service.once()
    async def handle(key):
        await service.insert(0)
        async with entered(service.client.start_session()) as session:
            if style == "with_transaction":
                await done(session.with_transaction(service.api.function(work)))
            elif style == "bind":
                async with entered(session.bind()):
                    await work(None)
            else:
                await work(session)
        if key == "fails":
            raise LookupError

    with pytest.raises(LookupError):
        await done(handle("fails"))
    assert service.stored() == []
    service.proxy.arm(command="commitTransaction", times=2)
    await done(handle("k"))
    await done(handle("k"))
    assert (service.stored(), service.runs, service.proxy.hits) == ([0, 1, 2, 3], 2, 2)


@pytest.mark.parametrize("end", ["raise", "abort_transaction", "end_session"])
async def test_inner_abort_undoes_only_what_was_sent_with_its_session(service, end):
    @service.once()
    async def handle(key):
        await service.insert("before")
        with suppress(LookupError):
            async with own_transaction(service.client) as session:
                await insert(service, "undone", session)
                await service.insert("audit")
                async with own_transaction(service.client) as other:
                    await insert(service, "other", other)
                await done(service.db.c.find(session=session, batch_size=2).to_list())
                if end == "raise":
                    raise LookupError
                await done(getattr(session, end)())
        await service.insert("after")

    await done(handle("k"))
    assert (service.stored(), service.runs) == (["after", "audit", "before", "other"], 1)


@pytest.mark.parametrize("is_bound", [False, True])
async def test_inner_abort_undoes_a_nested_call_with_its_record(service, is_bound):
    @service.once(same=())
    async def nested(key, session):
        await insert(service, "nested", session)

    @service.once()
    async def handle(key):
        async with entered(service.client.start_session()) as session:
            for end in (session.abort_transaction, session.commit_transaction):
                await done(session.start_transaction())
                async with entered(session.bind(end_session=False) if is_bound else nullcontext()):
                    await done(nested(key, None if is_bound else session))
                await done(end())

    await done(handle("k"))
    assert (service.stored(), service.runs) == (["nested"], 3)


async def test_nothing_is_committed_that_rests_on_aborted_writes(service, monkeypatch):
    monkeypatch.setattr("saferetry._engine.attempt.attempt._MAX_DIVERGED_REPLAYS", 2)

    @service.once()
    async def handle(key):
        async with own_transaction(service.client) as session:
            await insert(service, "undone", session)
            await service.insert(await done(service.db.c.count_documents({})))
            await done(session.abort_transaction())

    with pytest.raises(InvalidOperation, match="Pass the session"):
        await done(handle("k"))
    assert service.stored() == []


@pytest.mark.parametrize("has_written", [False, True])
async def test_transaction_from_before_the_call_is_refused(service, has_written):
    service.plain_db.create_collection("c")

    @service.once()
    async def handle(key):
        await service.insert("handler")
        with suppress(TransactionUsageError):
            await insert(service, "refused", session)

    async with own_transaction(service.client) as session:
        if has_written:
            await insert(service, "caller", session)
        with pytest.raises(TransactionUsageError, match="started before the call"):
            await done(handle("k"))
    assert service.stored() == ["caller"] * has_written


@pytest.mark.parametrize("is_nested", [False, True])
async def test_transaction_that_is_left_open_fails_the_call(service, is_nested):
    @service.once()
    async def leave_open(key):
        await done(session.start_transaction())
        await insert(service, "open", session)

    @service.once()
    async def outer(key):
        await done(leave_open(key))
        await done(session.abort_transaction())

    async with entered(service.client.start_session()) as session:
        with pytest.raises(TransactionUsageError, match="still open"):
            await done((outer if is_nested else leave_open)("k"))
        with pytest.raises(TransactionUsageError):
            await done(session.commit_transaction())
    assert service.stored() == []


async def test_callers_session_serves_each_attempt_and_sees_the_commit(service):
    @service.once(same=(), retry_on=LookupError)
    async def handle(key, session):
        await done(session.start_transaction())
        await insert(service, service.runs, session)
        if service.runs == 1:
            raise LookupError
        await done(session.commit_transaction())

    async with entered(service.client.start_session()) as session:
        await done(handle("k", session))
        assert await done(service.db.c.distinct("_id", session=session)) == [2]
    assert "afterClusterTime" in service.log.commands("distinct")[0]["readConcern"]


@async_only
async def test_concurrent_tasks_do_not_overwrite_each_other(service):
    service.plain_db.c.insert_one({"n": 0})

    async def add(amount):
        async with own_transaction(service.client) as session:
            account = await service.db.c.find_one(session=session)
            await service.db.c.replace_one({}, {"n": account["n"] + amount}, session=session)

    @service.once()
    async def handle(key):
        await asyncio.gather(add(1), add(10), service.db.c.update_one({}, {"$inc": {"n": 100}}))

    await handle("k")
    assert service.stored("n") == [111]


@async_only
async def test_commit_waits_for_a_background_transaction(service):
    tasks = []

    async def background():
        async with own_transaction(service.client) as session:
            await insert(service, "undone", session)
            await asyncio.sleep(0.05)  # no statement is in flight
            await session.abort_transaction()
        await has_returned.wait()
        async with own_transaction(service.client) as session:
            await insert(service, "later", session)

    @service.once()
    async def handle(key):
        tasks.append(asyncio.create_task(background()))

    has_returned = asyncio.Event()
    await handle("k")
    has_returned.set()
    await asyncio.gather(*tasks)
    assert service.stored() == ["later"]


@sync_only
async def test_thread_without_the_context_joins_through_the_transaction(service):
    @service.once()
    async def handle(key):
        async with own_transaction(service.client) as session:
            with ThreadPoolExecutor() as pool:
                pool.submit(service.db.c.insert_one, {"n": 1}, session=session).result()
        assert service.db.c.count_documents({}) == 1

    handle("k")
    handle("k")
    assert (service.stored("n"), service.runs) == ([1], 1)


async def test_other_kinds_of_operation_join_and_an_older_cursor_continues(service):
    service.plain_db.old.insert_many([{} for _ in range(5)])
    collection = service.db.c

    @service.once()
    async def handle(key):
        assert len(await done(older.to_list())) == 4
        await done(collection.create_index("n", session=session))
        await insert(service, 1, session)
        async with entered(service.db.old.find(session=session, batch_size=2)) as unfinished:
            await done(unfinished.next())
        await done(collection.update_many({}, {"$inc": {"n": 1}}, session=session))
        await done(collection.find_one_and_update({}, {"$inc": {"n": 1}}, session=session))
        assert await done(collection.distinct("n", session=session)) == [2]
        raise LookupError

    async with entered(service.client.start_session()) as session:
        older = service.db.old.find(session=session, batch_size=2)
        await done(older.next())
        with pytest.raises(LookupError):
            await done(handle("k"))
    assert service.stored() == []


@async_only
@pytest.mark.usefixtures("driven_clock")
async def test_write_that_waits_for_a_transaction_which_waits_for_it_times_out(service):
    service.connect(handler_retry_ms=3_000)
    has_begun, may_end = asyncio.Event(), asyncio.Event()

    async def background():
        async with own_transaction(service.client) as session:
            await insert(service, "inner", session)
            has_begun.set()
            await may_end.wait()

    @service.once()
    async def handle(key):
        task = asyncio.create_task(background())
        await has_begun.wait()
        with pytest.raises(TimeoutError, match="waits for another nested call or transaction"):
            await service.insert("blocked")
        may_end.set()
        await task

    await handle("k")
    assert service.stored() == ["inner"]


@async_only
@pytest.mark.parametrize("commits", [True, False])
async def test_transaction_started_during_the_commit_runs_alone_only_if_that_succeeds(
    service, admin, commits
):
    tasks = []
    is_committing, is_starting = threading.Event(), threading.Event()

    def hold_commit():
        is_committing.set()
        is_starting.wait(PATIENCE)

    async def background():
        await service.wait_until(is_committing.is_set)
        is_starting.set()
        async with own_transaction(service.client) as session:
            await insert(service, "late", session)

    @service.once()
    async def handle(key):
        await service.insert(key)
        tasks.append(asyncio.create_task(background()))

    service.proxy.arm(command="commitTransaction", mode="delay", on_hit=hold_commit)
    if commits:
        await handle("k")
        await tasks[0]
    else:
        rejected = fail_command(
            admin, app_name=service.app.name, commands=["commitTransaction"], times=1, errorCode=2
        )
        with rejected, pytest.raises(OperationFailure):
            await handle("k")
        with pytest.raises(TransactionUsageError, match="let it wait for its tasks"):
            await tasks[0]
    assert service.stored() == ["k", "late"] * commits


@sync_only
async def test_half_of_a_transaction_begun_just_before_the_commit_is_not_committed(
    service, monkeypatch
):
    contexts, sessions = [], []
    commit = ServerTransaction.commit

    def begin():
        sessions.append(service.client.start_session())
        sessions[0].start_transaction()
        service.db.c.insert_one({"_id": "half"}, session=sessions[0])

    def overtaken_commit(transaction):
        if not sessions:
            with ThreadPoolExecutor(1) as pool:
                pool.submit(contexts[0].run, begin).result()
        return commit(transaction)

    @service.once()
    async def handle(key):
        await service.insert(key)
        contexts.append(copy_context())

    monkeypatch.setattr(ServerTransaction, "commit", overtaken_commit)
    handle("k")
    sessions[0].end_session()
    assert (service.runs, service.stored()) == (2, ["k"])
