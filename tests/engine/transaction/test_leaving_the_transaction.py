"""`outside_transaction`, and what happens to tasks and libraries that should have used it."""

import asyncio
import contextvars
import logging
import threading
from contextlib import closing

import pymongo
import pytest
from pymongo import InsertOne, WriteConcern
from pymongo.errors import OperationFailure, PyMongoError

from saferetry import App, outside_transaction
from saferetry._engine.transaction.commit import TransactionCommitter
from saferetry._engine.transaction.queues import QUEUES
from saferetry.errors import TransactionUsageError
from saferetry.testing import deliver_twice, feed_async
from tests.support import PATIENCE, Mongod, eventually, fail_command, random_name
from tests.support.driving import done
from tests.support.service import async_only, sync_only

pytestmark = [pytest.mark.extended, pytest.mark.both_runners]

REMEDY = r"saferetry\.outside_transaction\(\)"
INCREMENT = ({"_id": 1}, {"$inc": {"n": 1}})


@pytest.fixture(autouse=True)
def collections(service):
    service.plain_db.stock.insert_one({"_id": 1, "n": 0})
    for name in ("c", "audit"):
        service.plain_db.create_collection(name)


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr("saferetry._engine.transaction.outside._PATIENCE", 0.3)


async def conflict_once(service):
    """Make the first attempt run again."""
    await done(service.db.stock.find_one())
    if service.runs == 1:
        contextvars.Context().run(service.plain_db.stock.update_one, *INCREMENT)
    await done(service.db.stock.update_one(*INCREMENT))


def warnings_in(caplog, text):
    messages = [each.getMessage() for each in caplog.records if each.levelno == logging.WARNING]
    return [message for message in messages if text in message]


async def test_operations_of_any_client_take_effect_at_once_and_in_each_attempt(service):
    @service.once()
    async def handle(key):
        await service.insert("before")
        with outside_transaction():
            await service.insert(service.runs, "audit")
            assert service.stored(collection="audit")[-1] == service.runs  # another client
            assert await done(service.db.c.find_one()) is None
            assert (await done(service.db.command("ping")))["ok"]
        await service.insert("after")
        await conflict_once(service)

    await done(handle("k"))
    assert service.stored(collection="audit") == [1, 2]
    assert service.stored() == ["after", "before"]


async def test_an_error_in_the_block_leaves_it_and_only_the_handlers_writes_are_undone(service):
    @service.once()
    async def handle(key):
        with pytest.raises(LookupError), outside_transaction(), outside_transaction():
            await service.insert(1, "audit")
            raise LookupError
        await service.insert(key)
        raise ArithmeticError

    with pytest.raises(ArithmeticError):
        await done(handle("k"))
    with outside_transaction():  # no handler
        await service.insert(2, "audit")
    assert service.stored(collection="audit") == [1, 2]
    assert service.stored() == []


async def test_a_decorated_call_commits_by_itself_and_publishing_is_refused(service):
    @service.app.once(key="key")
    @service.api.function
    async def audit(key):
        await done(service.db.audit.insert_one({"key": key}))

    @service.once()
    async def handle(key):
        with outside_transaction():
            await done(audit(key))
            with pytest.raises(TransactionUsageError, match="not in outside_transaction"):
                service.app.publish("topic", b"value")
        raise ArithmeticError

    for _ in range(2):
        with pytest.raises(ArithmeticError):
            await done(handle("k"))
    assert service.stored("key", "audit") == ["k"]


async def test_the_handlers_deadline_applies(service):
    @service.once(timeout=1)
    async def handle(key):
        await done(service.sleep(1))
        with outside_transaction():
            await service.insert(key, "audit")

    with pytest.raises(PyMongoError, match="deadline"):
        await done(handle("k"))
    assert service.stored(collection="audit") == []


async def test_a_cursor_stays_where_it_has_read_its_first_batch(service):
    service.plain_db.c.insert_many([{"_id": number} for number in range(4)])

    @service.once()
    async def handle(key):
        await service.insert(4)
        inside, outside = (service.db.c.find(sort=[("_id", 1)], batch_size=2) for _ in range(2))
        await done(inside.to_list(1))
        with outside_transaction():
            await done(outside.to_list(1))
            rest = await done(inside.to_list())
        return [len(rest), len(await done(outside.to_list()))]

    assert await done(handle("k")) == [4, 3]


async def test_a_session_of_the_handler_leaves_too_unless_it_has_a_transaction_open(service):
    @service.once()
    async def handle(key):
        session = service.client.start_session()
        with outside_transaction():
            await done(service.db.audit.insert_one({"_id": "kept"}, session=session))
        await done(session.start_transaction())
        with outside_transaction():
            await done(service.db.audit.insert_one({"_id": "undone"}, session=session))
        await done(session.commit_transaction())
        raise ArithmeticError

    with pytest.raises(ArithmeticError):
        await done(handle("k"))
    assert service.stored(collection="audit") == ["kept"]


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize(
    "writer", ["update_one", "update_many", "plain client", "decorated call", "own transaction"]
)
async def test_the_handler_makes_way_for_a_write_to_a_document_that_it_has_locked(
    service, caplog, writer
):
    def increment(session):
        return service.db.stock.update_one(*INCREMENT, session=session)

    @service.app.once(key="key")
    @service.api.function
    async def count(key):
        await done(service.db.stock.update_one(*INCREMENT))

    @service.once()
    async def handle(key):
        await done(service.db.stock.update_one(*INCREMENT))
        with outside_transaction(), pymongo.timeout(PATIENCE):
            if writer == "plain client":  # which blocks the event loop of an async handler
                service.plain_db.stock.update_one(*INCREMENT)
            elif writer == "own transaction":
                session = service.client.start_session()
                await done(session.with_transaction(increment))
                await done(session.end_session())
            elif writer == "decorated call":
                await done(count(key))
            else:
                await done(getattr(service.db.stock, writer)(*INCREMENT))

    await done(handle("k"))
    assert service.stored("n", "stock") == [2]
    assert service.runs == 1
    assert f"{service.plain_db.name}.stock" in warnings_in(caplog, "lock of the handler")[0]


@sync_only
@pytest.mark.usefixtures("impatient")
async def test_the_handler_makes_way_from_a_nested_call_on_another_cluster(service, caplog):
    with Mongod() as other:
        client = service.api.client(other.uri.replace("/?", "/billing?"))

        @App(random_name("app"), client).once(key="key")
        @service.api.function
        async def bill(key):
            with outside_transaction(), pymongo.timeout(PATIENCE):
                await done(service.db.stock.update_one(*INCREMENT))

        @service.once()
        async def handle(key):
            await done(service.db.stock.update_one(*INCREMENT))
            await done(bill(key))

        await done(handle("k"))
        await done(client.close())
    assert (service.stored("n", "stock"), service.runs) == ([2], 1)
    assert warnings_in(caplog, "lock of the handler")


SLOW_WRITES = {
    "$merge": lambda db: db.c.aggregate([{"$merge": {"into": "audit"}}]),
    "$merge into what was read": lambda db: db.c.aggregate([{"$merge": "stock"}]),
    "$out": lambda db: db.stock.aggregate([{"$out": "audit"}]),
    "update_many": lambda db: db.audit.update_many({}, {"$set": {"seen": True}}),
}


def slowed(service, milliseconds):
    return fail_command(
        service.plain_db.client,
        app_name=service.app.name,
        commands=["aggregate", "update"],
        blockConnection=True,
        blockTimeMS=milliseconds,
    )


def busy_reader(service, write):
    """Return a handler that any replay would run again, because what it reads keeps changing."""

    @service.once()
    async def handle(key):
        assert service.runs < 5
        await done(service.db.stock.find_one())
        await service.insert(key, "orders")
        with outside_transaction():
            service.plain_db.stock.update_one(*INCREMENT)
            await done(write(service.db))

    return handle


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("write", SLOW_WRITES.values(), ids=SLOW_WRITES)
async def test_a_slow_write_that_needs_none_of_its_locks_leaves_the_handler_alone(
    service, caplog, write
):
    with slowed(service, 600):
        await done(busy_reader(service, write)("k"))
    assert service.runs == 1
    assert not warnings_in(caplog, "lock of the handler")


@pytest.mark.usefixtures("impatient")
async def test_a_slow_write_before_the_first_statement_leaves_the_handler_alone(service, caplog):
    @service.once()
    async def handle(key):
        with outside_transaction():
            await done(service.db.stock.update_one(*INCREMENT))

    with slowed(service, 600):
        await done(handle("k"))
    assert not warnings_in(caplog, "lock of the handler")


@pytest.mark.usefixtures("impatient")
async def test_a_slow_write_that_only_looks_blocked_gets_through_in_a_rerun(service):
    with slowed(service, 600):
        await done(busy_reader(service, lambda db: db.orders.update_many(*INCREMENT))("k"))
    assert service.stored(collection="orders") == ["k"]


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("how", ["$merge", "$out", "drop", "index"])
async def test_the_handler_makes_way_for_a_write_that_needs_a_lock_on_its_collection(service, how):
    service.plain_db.c.insert_one({"_id": 1, "copied": True})

    @service.once()
    async def handle(key):
        if service.runs > 1:  # what it has read is gone
            return
        stock = service.db.stock
        await done(stock.update_one(*INCREMENT) if how == "$merge" else stock.find_one())
        with outside_transaction(), pymongo.timeout(PATIENCE / 2):
            if how == "drop":
                await done(stock.drop())
            elif how == "index":
                await done(stock.create_index("n"))
            else:
                await done(service.db.c.aggregate([{how: "stock"}]))

    await done(handle("k"))
    copied = {"drop": [], "index": [None]}.get(how, [True])
    assert service.stored("copied", "stock") == copied


async def test_writes_in_the_block_share_the_thread_that_watches_them(service, monkeypatch):
    started = []
    start = threading.Thread.start
    monkeypatch.setattr(threading.Thread, "start", lambda each: start(started.append(each) or each))

    @service.once()
    async def handle(key):
        with outside_transaction():
            for number in range(50):
                await service.insert(number, "audit")

    await done(handle("k"))
    assert sum(each.name == "saferetry-outside-write" for each in started) < 25


@pytest.mark.usefixtures("impatient")
async def test_a_decorated_call_does_not_queue_behind_its_own_handler(service, monkeypatch):
    monkeypatch.setattr("saferetry._engine.transaction.queues._LEASE", 10 * PATIENCE)

    @service.app.once(key="key", timeout=PATIENCE)
    @service.api.function
    async def count(key):
        await done(service.db.stock.update_one(*INCREMENT))

    @service.once()
    async def handle(key):
        if service.runs == 2:
            await done(service.db.other.find_one())
            assert QUEUES.by_document  # the rerun has its turn again
            with outside_transaction():
                await done(count(key))
        await conflict_once(service)

    await done(handle("k"))
    assert service.stored("n", "stock") == [3]


async def test_deliver_twice_accepts_only_the_writes_in_the_block(service):
    @service.app.once(key="key")
    @service.api.function
    async def count(key):
        await done(service.db.stock.update_one(*INCREMENT))

    @service.once()
    async def handle(key):
        with outside_transaction():
            await done(service.db.audit.insert_many([{}]))
            await done(count(key))
        if key == "stray":
            contextvars.Context().run(service.plain_db.c.insert_one, {})
        await service.insert(key)

    await done(deliver_twice(handle, "good"))
    assert len(service.stored(collection="audit")) == 2
    assert service.stored("n", "stock") == [1]
    with pytest.raises(AssertionError, match=rf"to \w+\.c outside.*{REMEDY}"):
        await done(deliver_twice(handle, "stray"))


class Worker:
    """Inserts documents for all callers, in a task that its first use starts."""

    def __init__(self, service):
        self.service = service
        self.jobs = asyncio.Queue()
        self.task = None

    async def insert(self, _id):
        self.task = self.task or asyncio.create_task(self.work(), name="audit-writer")
        result = asyncio.get_running_loop().create_future()
        self.jobs.put_nowait((_id, result))
        return await result

    async def work(self):
        while True:
            _id, result = await self.jobs.get()
            try:
                result.set_result(await self.service.insert(_id, "audit"))
            except TransactionUsageError as exc:
                result.set_exception(exc)

    def close(self):
        self.task.cancel()


@async_only
async def test_a_worker_that_is_started_in_the_block_serves_all_callers(service, caplog):
    @service.once()
    async def handle(key):
        with outside_transaction():
            await worker.insert(service.runs)
        await conflict_once(service)

    with closing(Worker(service)) as worker:
        await handle("k")
        await worker.insert(3)
    assert service.stored(collection="audit") == [1, 2, 3]
    assert not warnings_in(caplog, "outlived")


@async_only
@pytest.mark.parametrize("has_written", [True, False])
async def test_a_worker_that_outlives_a_rollback_is_named_once(service, caplog, has_written):
    @service.once()
    async def handle(key):
        worker.task = asyncio.create_task(worker.work(), name="audit-writer")
        await asyncio.create_task(service.insert(key))  # has ended, and so is not reported
        if has_written:
            await worker.insert(1)
        raise ArithmeticError

    with closing(Worker(service)) as worker:
        with pytest.raises(ArithmeticError):
            await handle("k")
        assert len(warnings_in(caplog, "outlived")) == has_written
        for _ in range(2):
            with pytest.raises(TransactionUsageError, match=REMEDY):
                await worker.insert(2)
    (warning,) = warnings_in(caplog, "outlived")
    assert "audit-writer (Worker.work)" in warning
    assert "outside_transaction()" in warning


@async_only
async def test_a_consumers_own_task_is_not_reported(service, caplog):
    @service.app.topic("orders", dead_letters="failed")
    async def consume(message):
        await service.insert("undone")
        raise ArithmeticError

    assert len(await feed_async(service.app, "orders", b"value")) == 1
    assert not warnings_in(caplog, "outlived")


async def read_in_every_way(collection):
    cursor = await done(collection.aggregate([], batchSize=2))
    return [
        len(await done(collection.find(batch_size=2).to_list())),
        len(await done(cursor.to_list())),
        len(await done(collection.distinct("_id"))),
        await done(collection.count_documents({})),
        await done(collection.estimated_document_count()),
    ]


@pytest.mark.parametrize("is_nested", [False, True])
async def test_after_a_rollback_a_task_reads_outside_and_cannot_write(service, is_nested):
    service.plain_db.c.insert_many([{"_id": number} for number in range(5)])
    contexts = []

    async def late():
        assert await read_in_every_way(service.db.c) == [5] * 5
        unacknowledged = service.db.c.with_options(write_concern=WriteConcern(w=0))
        for write in (
            lambda: service.db.c.insert_one({}),
            lambda: unacknowledged.bulk_write([InsertOne({})]),
            lambda: service.db.command("insert", "c", documents=[{}]),
            lambda: service.db.c.aggregate([{"$out": "audit"}]),
            lambda: fail("other"),
        ):
            with pytest.raises(TransactionUsageError, match=REMEDY):
                await done(write())

    @service.once()
    async def fail(key):
        await service.insert(key)
        contexts.append(contextvars.copy_context())
        raise ArithmeticError

    async def fail_and_go_on():
        with pytest.raises(ArithmeticError):
            await done(fail("k"))
        if service.api.is_async:
            await asyncio.create_task(late(), context=contexts[0])
        else:
            contexts[0].run(service.api.function(late))

    @service.once()
    async def enclose(key):
        await fail_and_go_on()

    await (done(enclose("k")) if is_nested else fail_and_go_on())
    assert len(contexts) == 1
    assert service.stored() == [0, 1, 2, 3, 4]


@async_only
async def test_during_the_commit_a_task_reads_its_outcome_but_calls_no_handler(
    service, monkeypatch
):
    service.plain_db.c.insert_many([{"_id": number} for number in range(4)])
    is_committing = asyncio.Event()
    commit = TransactionCommitter.commit
    tasks = []

    def commit_after_the_tasks_have_begun(committer):
        is_committing.set()
        yield lambda: asyncio.sleep(0.05)
        yield from commit(committer)

    async def late(work):
        await is_committing.wait()
        return await work()

    @service.once()
    async def nested(key):
        await service.insert(key)

    @service.once()
    async def handle(key):
        await service.insert(key)
        works = (
            lambda: service.db.c.find(batch_size=2).to_list(),
            lambda: read_in_every_way(service.db.c),
            lambda: nested("late"),
        )
        tasks.extend(asyncio.create_task(late(work)) for work in works)

    monkeypatch.setattr(TransactionCommitter, "commit", commit_after_the_tasks_have_begun)
    await handle("k")
    found, counts, refusal = await asyncio.gather(*tasks, return_exceptions=True)
    assert len(found) == 5
    assert counts == [5] * 5
    assert isinstance(refusal, TransactionUsageError)


@pytest.mark.parametrize("what", ["command", "$out", "another client", "snapshot session"])
async def test_a_refusal_names_the_way_out_and_is_raised_whatever_a_library_makes_of_it(
    service, what
):
    async def operate():
        if what == "command":
            await done(service.db.command("ping"))
        elif what == "$out":
            await done(service.db.c.aggregate([{"$out": "copy"}]))
        elif what == "another client":
            service.plain_db.c.find_one()
        else:
            session = service.client.start_session(snapshot=True)
            await done(service.db.c.find_one(session=session))

    @service.once()
    async def handle(key):
        with outside_transaction():
            await operate()
        try:
            await operate()
        except TransactionUsageError:
            raise LookupError("the task is dropped") from None

    with pytest.raises(TransactionUsageError, match=REMEDY):
        await done(handle("k"))


async def test_the_servers_refusal_names_the_way_out(service):
    @service.once()
    async def handle(key):
        await done(service.db.list_collection_names())

    with pytest.raises(OperationFailure, match=REMEDY):
        await done(handle("k"))


@pytest.mark.usefixtures("replay_disabled")
async def test_a_handler_that_is_too_large_to_replay_keeps_its_locks(service, monkeypatch, caplog):
    monkeypatch.setattr("saferetry._engine.transaction.outside._PATIENCE", 0.01)

    @service.once()
    async def handle(key):
        await service.insert(key)
        with outside_transaction():
            await service.insert("slow")

    def hold_until_warned():
        eventually(lambda: warnings_in(caplog, "is slow"))

    service.proxy.arm(b"slow", "delay", on_hit=hold_until_warned)
    await done(handle("k"))
    assert warnings_in(caplog, "too large to replay, and keeps its locks")
    assert service.log.sends("killSessions") == 0
    assert (service.runs, service.stored()) == (1, ["k", "slow"])
