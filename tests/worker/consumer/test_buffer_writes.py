"""`@app.topic(buffer_writes=True)`. tests/suites/equivalence compares it with unbuffered runs."""

import asyncio
import contextvars
import copy
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from threading import Event
from unittest import mock

import pymongo
import pytest
from bson import Binary, Int64, UuidRepresentation
from bson.codec_options import CodecOptions
from pymongo.errors import DuplicateKeyError, PyMongoError
from pymongo.results import UpdateResult

from saferetry import App, outside_transaction
from saferetry._client.driver import held_writes
from saferetry._engine.transaction import buffering
from saferetry.errors import ConfigurationError, TransactionUsageError
from saferetry.testing import MockClient, feed, feed_async
from tests.support import PATIENCE, fail_command
from tests.support.driving import api, done, short_heartbeats
from tests.support.service import async_only, service, sync_only, whole_batches

__all__ = ["api", "service", "short_heartbeats", "whole_batches"]

pytestmark = pytest.mark.usefixtures("whole_batches")


async def consume(service, work, count=3, **options):
    """Feed messages to `work(offset)`, and return the offset of each of its runs."""
    runs = []

    async def handle(message):
        runs.append(message.offset())
        await work(message.offset())

    service.app.topic("t", buffer_writes=True, **options)(service.api.function(handle))
    await feed_async(service.app, "t", *[b""] * count)
    return runs


def writes_to(service, collection="c"):
    """Return the name and the number of statements of each write command for a collection."""
    fields = {"insert": "documents", "update": "updates", "delete": "deletes"}
    return [
        (name, len(command[field]))
        for command in service.log.commands(*fields)
        for name, field in fields.items()
        if command.get(name) == collection
    ]


async def increment(service, _id=0, collection="c"):
    return await done(service.db[collection].update_one({"_id": _id}, {"$inc": {"n": 1}}, True))


async def test_a_batch_sends_one_command_for_each_collection(service):
    async def work(offset):
        await service.insert(offset)
        await increment(service, collection="totals")

    assert await consume(service, work, 50) == list(range(50))
    assert writes_to(service) == [("insert", 50)]
    assert writes_to(service, "totals") == [("update", 50)]
    assert service.stored("n", "totals") == [50]


async def test_a_read_sees_the_held_writes(service):
    counts = []

    async def work(offset):
        await service.insert(offset)
        counts.append(await done(service.db.c.count_documents({})))

    await consume(service, work)
    assert counts == [1, 2, 3]


async def test_arguments_are_copied_and_keep_their_collections_codec(service):
    value = uuid.uuid4()
    representations = [UuidRepresentation.STANDARD, UuidRepresentation.JAVA_LEGACY]

    async def work(offset):
        codec = CodecOptions(uuid_representation=representations[offset])
        document = {"values": [value]}
        result = await done(service.db.c.with_options(codec).insert_one(document))
        assert result.inserted_id == document["_id"]
        document["values"].clear()

    assert await consume(service, work, 2) == [0, 1]
    stored = [each["values"] for each in service.plain_db.c.find()]
    assert stored == [[Binary.from_uuid(value, each)] for each in representations]


@sync_only
async def test_reading_a_result_sends_its_write(service):
    seen = []

    async def work(_offset):
        await increment(service, 1)
        result = await increment(service)
        await increment(service, 1)
        assert isinstance(result, UpdateResult)
        seen.append((result.matched_count, result.did_upsert, copy.copy(result).upserted_id))

    assert await consume(service, work, 2) == [0, 1]
    assert seen == [(0, True, 0), (1, False, None)]


@async_only
async def test_an_async_handler_that_reads_a_result_runs_again_unbuffered(service):
    seen = []

    async def work(_offset):
        seen.append((await increment(service)).matched_count)

    assert await consume(service, work, 2) == [0, 0, 1]
    assert seen == [0, 1]
    assert service.stored("n") == [2]


async def test_a_result_that_is_kept_can_be_read_after_the_batch(service):
    results = []

    async def work(_offset):
        results.append(await increment(service))

    assert await consume(service, work) == [0, 1, 2]
    assert [result.matched_count for result in results] == [0, 1, 1]


async def test_a_write_that_was_never_sent_has_no_result(service):
    service.plain_db.taken.insert_one({"_id": 0})
    results = []

    async def work(_offset):
        with suppress(DuplicateKeyError):
            await service.insert(0, "taken")
        results.append(await increment(service))

    await consume(service, work, 1)
    with pytest.raises(TransactionUsageError, match="rolled back before it was sent"):
        _ = results[0].matched_count
    assert results[1].did_upsert


async def test_a_rejected_write_raises_in_the_unbuffered_run(service):
    service.plain_db.c.insert_one({"_id": 1})

    async def work(offset):
        try:
            await service.insert(offset)
        except DuplicateKeyError:
            return
        await increment(service, collection="totals")
        service.app.publish("new", str(offset))

    assert await consume(service, work) == [0, 1, 2] * 2
    assert service.stored("n", "totals") == [2]
    assert service.stored("value", "saferetry_outbox") == [b"0", b"2"]


@pytest.mark.parametrize("consequence", ["error", "refusal"])
async def test_what_follows_only_from_a_rejected_write_is_no_failure(service, consequence):
    service.plain_db.c.insert_one({"_id": 0})
    snapshot_session = service.client.start_session(snapshot=True)

    async def work(offset):
        with suppress(DuplicateKeyError):
            await service.insert(offset)
            if consequence == "error":
                raise LookupError
            await done(service.db.c.count_documents({}, session=snapshot_session))

    assert await consume(service, work, 1) == [0, 0]


async def test_on_failure_gets_the_error_and_attempts_of_an_unbuffered_run(service):
    service.plain_db.c.insert_one({"_id": 1})
    failures = []

    async def on_failure(failure):
        failures.append((failure.key, type(failure.exception), failure.attempts))

    await consume(service, service.insert, on_failure=service.api.function(on_failure))
    assert failures == [("t/0/1", DuplicateKeyError, 1)]
    assert service.stored() == [0, 1, 2]


async def test_a_handlers_own_failure_costs_no_further_run(service):
    async def work(offset):
        await service.insert(offset)
        raise LookupError

    assert await consume(service, work, 1, dead_letters="dead") == [0]
    assert service.stored() == []


@sync_only
async def test_a_handler_that_keeps_spoiling_batches_stops_paying(service, caplog):
    service.plain_db.c.insert_one({"_id": 0})

    async def work(_offset):
        with suppress(DuplicateKeyError):
            await service.insert(0)

    runs = await consume(service, work, 20, max_batch_size=1)
    assert [offset for offset in range(20) if runs.count(offset) > 1] == [0, 1, 3, 7, 15]
    assert caplog.text.count("gains little from buffer_writes") == 1


@pytest.mark.parametrize("read_every", [1, 10])
async def test_a_handler_whose_reads_undo_the_gain_is_told_so(service, caplog, read_every):
    async def work(offset):
        await service.insert(offset)
        if offset % read_every == 0:
            await done(service.db.c.find_one(offset))

    await consume(service, work, 200, max_batch_size=50)
    warnings = [text for text in caplog.messages if "gains little from buffer_writes" in text]
    assert len(warnings) == (1 if read_every == 1 else 0)
    assert all("202 operations took 202 round trips. A read" in text for text in warnings)
    assert all("#a-handler-that-reads" in text for text in warnings)


async def test_a_handler_that_alternates_between_kinds_of_write_is_told_so(service, caplog):
    async def work(offset):
        await service.insert(offset)
        await increment(service, offset)

    await consume(service, work, 100, max_batch_size=50)
    assert len(writes_to(service)) == 200
    assert "202 operations took 202 round trips. Each change between insert" in caplog.text


@pytest.mark.parametrize(
    ("api", "use"), [("sync", "read"), ("sync", "keep"), ("async", "keep")], indirect=["api"]
)
async def test_a_handler_of_lists_that_uses_its_results_is_told_so(service, caplog, use):
    kept = []

    async def handle(messages):
        for message in messages:
            result = await increment(service, message.offset())
            kept.append(result.matched_count if use == "read" else result)

    options = {"buffer_writes": True, "batch": True, "max_batch_size": 50}
    service.app.topic("t", **options)(service.api.function(handle))
    await feed_async(service.app, "t", *[b""] * 200)
    assert len(writes_to(service)) == 200
    assert "204 operations took 204 round trips. An update or a delete gets" in caplog.text


@sync_only
async def test_overload_causes_no_immediate_rerun(service, admin, monkeypatch):
    pauses = []
    monkeypatch.setattr(
        "saferetry.testing._consumer._EagerPartition._pause_after",
        lambda _partition, exc: pauses.append(exc.code),
    )
    service.plain_db.create_collection("c")
    service.connect(maxAdaptiveRetries=0)
    overload = {"errorCode": 462, "errorLabels": ["SystemOverloadedError", "RetryableError"]}
    with fail_command(admin, app_name=service.app.name, commands=["insert"], times=1, **overload):
        await consume(service, service.insert)
    assert pauses == [462]
    assert service.stored() == [0, 1, 2]


async def test_a_savepoint_undoes_only_its_own_writes(service):
    @service.once()
    async def nested(key):
        await service.insert(key)
        raise LookupError

    async def work(offset):
        await service.insert(offset)
        with suppress(LookupError):
            await done(nested(f"nested {offset}"))
        await service.insert(offset + 10)
        session = service.client.start_session()
        await done(session.start_transaction())
        await service.insert(offset + 20)  # without the session, so it survives
        await done(service.db.c.insert_one({"_id": "inner"}, session=session))
        await done(session.end_session())

    assert await consume(service, work, 2) == [0, 1]
    assert service.stored() == [0, 1, 10, 11, 20, 21]


@sync_only
async def test_a_savepoint_that_begins_during_another_threads_write_keeps_it_waiting(
    service, monkeypatch
):
    service.plain_db.c.insert_one({"_id": 0, "n": 0})
    is_writing, has_read, was_offered = Event(), Event(), Event()
    buffer_write = buffering.BufferingTransaction.buffer_write

    def buffer_after_the_read(transaction, write):
        is_writing.set()
        assert has_read.wait(PATIENCE)
        try:
            return buffer_write(transaction, write)
        finally:
            was_offered.set()

    def add_ten():
        assert is_writing.wait(PATIENCE)
        with service.client.start_session() as session, session.start_transaction():
            document = service.db.c.find_one(0, session=session)
            has_read.set()
            assert was_offered.wait(PATIENCE)
            service.db.c.replace_one({"_id": 0}, {"n": document["n"] + 10}, session=session)

    async def work(_offset):
        with ThreadPoolExecutor(1) as pool:
            other = pool.submit(contextvars.copy_context().run, add_ten)
            await increment(service)
        other.result()

    monkeypatch.setattr(buffering.BufferingTransaction, "buffer_write", buffer_after_the_read)
    await consume(service, work, 1)
    assert service.stored("n") == [11]


@async_only
async def test_a_savepoint_keeps_other_tasks_writes_waiting(service):
    service.plain_db.c.insert_one({"_id": 0, "n": 0})

    async def work(_offset):
        others_context = contextvars.copy_context()
        async with service.client.start_session() as session, await session.start_transaction():
            document = await service.db.c.find_one(0, session=session)
            other = others_context.run(asyncio.create_task, increment(service))
            await asyncio.sleep(0)
            document["n"] += 10
            await service.db.c.replace_one({"_id": 0}, document, session=session)
        await other

    await consume(service, work, 1)
    assert service.stored("n") == [11]


@pytest.mark.parametrize("taken", [0, 2])
@pytest.mark.parametrize("way_out", ["block", "other cluster"])
async def test_writes_outside_are_neither_premature_nor_repeated(
    service, standalone, way_out, taken
):
    service.plain_db.c.insert_one({"_id": taken})
    other = service.api.client(standalone.uri)[service.db.name]

    async def work(offset):
        with suppress(DuplicateKeyError):
            await service.insert(offset)
            with outside_transaction() if way_out == "block" else nullcontext():
                await done(other.audit.insert_one({"offset": offset}))

    await consume(service, work)
    audit = await done(other.audit.find().to_list())
    assert [each["offset"] for each in audit] == sorted({0, 1, 2} - {taken})


async def test_a_finally_block_does_not_write_outside_after_a_rejected_write(service):
    service.plain_db.c.insert_one({"_id": 0})

    async def work(offset):
        outcome = "duplicate"
        try:
            with suppress(DuplicateKeyError):
                await service.insert(offset)
                outcome = "inserted"
            await done(service.db.c.find_one())
        finally:
            with outside_transaction():
                await service.insert(outcome, "audit")

    await consume(service, work, 1)
    assert service.stored(collection="audit") == ["duplicate"]


@sync_only
async def test_threads_share_the_buffer(service):
    def count_up(_number):
        for _ in range(10):
            service.db.c.update_one({"_id": 0}, {"$inc": {"n": 1}}, upsert=True)
        own = service.db.other.insert_one({}).inserted_id
        assert service.db.other.find_one(own)

    async def work(_offset):
        with ThreadPoolExecutor(4) as pool:
            calls = [pool.submit(contextvars.copy_context().run, count_up, n) for n in range(4)]
        for call in calls:
            call.result()

    assert await consume(service, work) == [0, 1, 2]
    assert service.stored("n") == [120]


@async_only
async def test_a_task_that_was_not_awaited_still_joins(service):
    tasks = []

    async def work(offset):
        tasks.append(asyncio.create_task(service.insert(offset)))

    await consume(service, work)
    assert service.stored() == [0, 1, 2]
    assert all("autocommit" in command for command in service.log.commands("insert"))


@async_only
async def test_a_cancelled_write_is_not_committed(service):
    tasks = []

    async def work(offset):
        await service.insert(offset)
        if not tasks:
            tasks.append(asyncio.create_task(service.insert("cancelled")))
            await asyncio.sleep(0)
            tasks[0].cancel()
            await asyncio.wait(tasks)

    await consume(service, work, 1)
    assert tasks[0].cancelled()
    assert service.stored() == [0]


@async_only
async def test_cancelling_the_task_that_sends_held_writes_loses_none(service):
    service.proxy.arm(command="insert", mode="drop_reply")

    async def work(offset):
        await service.insert(offset)
        if not service.proxy.hits:
            reader = asyncio.create_task(service.db.c.find_one())
            await service.wait_until(lambda: service.proxy.hits)
            reader.cancel()
            await asyncio.wait([reader])

    await consume(service, work, 1)
    assert service.proxy.hits == 1
    assert service.stored() == [0]


async def test_a_write_with_other_options_or_a_timeout_is_sent_at_once(service):
    async def work(_offset):
        await done(service.db.c.insert_one({}, comment="mine"))
        assert len(writes_to(service)) == 1
        with pymongo.timeout(60):
            await service.insert(1)
        assert len(writes_to(service)) == 2
        with pytest.raises(ValueError, match="only works with"):
            await done(service.db.c.update_one({}, {"n": 1}))
        with pytest.raises(OverflowError):
            await service.insert(2**70)

    assert await consume(service, work, 1) == [0]


@sync_only
@pytest.mark.parametrize(
    ("limit", "value", "sizes"),
    [
        ("_MAX_WRITES", 2, [2, 1, 2, 1]),
        ("_MAX_BYTES", 30, [2, 1, 2, 1]),
        ("_MAX_TOTAL_WRITES", 4, [4, 1, 1]),
    ],
)
async def test_the_buffer_is_bounded(service, monkeypatch, limit, value, sizes):
    monkeypatch.setattr(buffering, limit, value)
    await consume(service, service.insert, 6)
    assert writes_to(service) == [("insert", size) for size in sizes]


@sync_only
async def test_slow_writes_are_held_in_smaller_numbers(service, monkeypatch):
    monkeypatch.setattr(buffering, "_SLOW_FLUSH", 0.0)
    await consume(service, service.insert, 40, max_batch_size=20)
    assert writes_to(service) == [("insert", size) for size in (20, 10, 1, 9)]


def test_the_limit_recovers_once_full_buffers_are_sent_promptly(monkeypatch):
    monkeypatch.setattr(buffering, "_SLOW_FLUSH", 0.5)
    limit = buffering.FlushLimit()
    sizes = []
    for writes, seconds in [(1_000, 5.0), (1, 0.01), (50, 0.1), (100, 0.1)]:
        limit.on_flush(writes, seconds)
        sizes.append(limit.writes)
    assert sizes == [50, 50, 100, 200]


@pytest.mark.parametrize(
    ("seconds_for", "expected"),
    [
        pytest.param(lambda _: 0.6, {buffering._MAX_WRITES}, id="slow at any size"),
        pytest.param(lambda writes: 0.1 * writes, {10, 20}, id="slow writes"),
    ],
)
def test_the_limit_stays_low_only_if_that_shortens_a_flush(monkeypatch, seconds_for, expected):
    monkeypatch.setattr(buffering, "_SLOW_FLUSH", 0.5)
    limit = buffering.FlushLimit()
    sizes = []
    for _ in range(30):
        limit.on_flush(limit.writes, seconds_for(limit.writes))
        sizes.append(limit.writes)
    assert set(sizes[-10:]) == expected


@sync_only
async def test_a_replay_keeps_the_id_of_an_upserted_document(service):
    seen = []

    async def work(offset):
        service.db.c.update_one({"n": offset}, {"$set": {"m": Int64(1)}}, upsert=True)
        service.db.c.replace_one({"n": -1 - offset}, {"n": -1 - offset}, upsert=True)
        service.db.c.update_one({"n": offset + 10}, [{"$set": {"m": 2}}], upsert=True)
        seen.extend(service.db.c.find())
        service.proxy.arm(command="insert", times=2)
        await service.insert(0, "other")

    assert await consume(service, work, 1) == [0]
    assert service.proxy.hits == 2
    assert len(seen) == 3
    assert list(service.plain_db.c.find()) == seen
    assert type(service.plain_db.c.find_one({"n": 0})["m"]) is Int64


@sync_only
async def test_another_librarys_patch_is_not_skipped(service, monkeypatch, caplog):
    original = pymongo.collection.Collection.insert_one

    def with_tenant(collection, document, **options):
        return original(collection, {**document, "tenant": 7}, **options)

    monkeypatch.setattr(pymongo.collection.Collection, "insert_one", with_tenant)
    monkeypatch.setattr(held_writes, "_examined", held_writes._examined - {"Collection.insert_one"})
    await consume(service, service.insert)
    assert service.stored("tenant") == [7, 7, 7]
    held_writes.install_holding()  # as for a further partition
    assert caplog.text.count("does not hold the writes of Collection.insert_one") == 1


async def test_a_spy_with_autospec_sees_each_write(service):
    owner = type(service.db.c)
    with mock.patch.object(owner, "insert_one", autospec=True, side_effect=owner.insert_one) as spy:
        await consume(service, service.insert)
    assert [call.args[1] for call in spy.call_args_list if call.args[0].name == "c"] == [
        {"_id": offset} for offset in range(3)
    ]
    assert service.stored() == [0, 1, 2]


def test_the_in_memory_client_stores_the_same():
    app = App("shop", MockClient("mongodb://localhost/shop"))

    @app.topic("t", buffer_writes=True, dead_letters="dead")
    def handle(message):
        app.client.shop.c.insert_one({"_id": message.value()})

    (letter,) = feed(app, "t", b"a", b"a", b"b")
    assert isinstance(letter.exception, PyMongoError)
    assert sorted(app.client.shop.c.distinct("_id")) == [b"a", b"b"]


def test_buffering_needs_a_transaction():
    with pytest.raises(ConfigurationError, match="buffer_writes needs a transaction"):
        App("shop").topic("t", buffer_writes=True, transaction=False)


def test_a_string_does_not_turn_buffering_on():
    with pytest.raises(ConfigurationError, match="must be True or False, not 'false'"):
        App("shop").topic("t", buffer_writes="false")


def test_a_batch_size_without_a_transaction_names_the_remedy():
    with pytest.raises(ConfigurationError, match="add batch=True or remove max_batch_size"):
        App("shop").topic("t", max_batch_size=10, transaction=False)(lambda _message: None)
