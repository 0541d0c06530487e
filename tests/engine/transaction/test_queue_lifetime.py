"""A queue lasts only as long as the conflict, and a turn only as long as it is of use."""

import asyncio
import random
import threading
import time
from collections import Counter
from contextlib import contextmanager, suppress
from contextvars import Context

import pytest
from pymongo.errors import DuplicateKeyError, PyMongoError

from saferetry import events
from saferetry._base import clock
from saferetry._engine.transaction.queues import QUEUES
from tests.support import PATIENCE, eventually
from tests.support.driving import done
from tests.support.queues import (
    INCREMENT,
    counting,
    endless_turns,
    increment,
    locked_elsewhere,
    queue_up,
    queued,
    start,
    totals,
)

__all__ = ["endless_turns", "totals"]

pytestmark = [
    pytest.mark.usefixtures("totals", "endless_turns"),
    pytest.mark.slow,  # makes hundreds of calls
]


@pytest.fixture
def skip_time(monkeypatch):
    """Return a function that moves saferetry's clock ahead. Otherwise it keeps running."""
    skipped = []
    monkeypatch.setattr(clock, "monotonic", lambda: time.monotonic() + sum(skipped))
    return skipped.append


@pytest.fixture
def stock(service):
    service.plain_db.stock.insert_many({"tenant": 1, "sku": sku, "n": 0} for sku in range(30))


async def upsert_shared(service, _key):
    update = {"$setOnInsert": {"n": 0}}
    await done(service.db.totals.find_one_and_update({"_id": "new"}, update, upsert=True))


async def insert_shared(service, _key):
    with suppress(DuplicateKeyError):
        await service.insert("new", "totals")


async def write_own_item(service, key):
    await done(service.db.stock.update_one({"tenant": 1, "sku": {"$in": [key]}}, INCREMENT))


async def write_own_document(service, key):
    await done(service.db.totals.update_one({"_id": key}, INCREMENT, upsert=True))


async def read_and_write(service, _key):
    total = await done(service.db.totals.find_one({"_id": "a"}))
    await done(service.db.totals.update_one({"_id": "a"}, {"$set": {"n": total["n"] + 1}}))


@contextmanager
def race_elsewhere(service):
    """Create the shared document and write the first item, as another process would."""
    with service.plain_db.client.start_session() as session, session.start_transaction():
        service.plain_db.totals.insert_one({"_id": "new", "n": 0}, session=session)
        service.plain_db.stock.update_one({"sku": 0}, {"$set": {"by": 1}}, session=session)
        yield


async def test_reruns_make_their_lookups_side_by_side_and_then_get_through(service):
    runs = Counter()

    @service.once()
    async def handle(key):
        runs[key] += 1
        if runs[key] == 2:
            await service.wait_until(lambda: runs.total() >= 8)
        await read_and_write(service, key)

    with locked_elsewhere(service):
        calls = await queue_up(service, handle, range(4))
    await asyncio.gather(*calls)
    assert (service.runs, service.stored("n", "totals")) == (8, [0, 4])


@pytest.mark.usefixtures("stock")
@pytest.mark.parametrize("write", [upsert_shared, insert_shared, write_own_item])
async def test_calls_that_no_longer_conflict_run_side_by_side(service, write):
    inside = set()
    seen = []

    @service.once()
    async def handle(key):
        await write(service, key)
        inside.add(key)
        await service.wait_until(lambda: len(inside) == 5)

    stop = events.listen(seen.append)
    with race_elsewhere(service):
        calls = await queue_up(service, handle, range(4))
    await asyncio.to_thread(eventually, lambda: len(inside) == 4)
    await asyncio.gather(*calls, await start(service, lambda: handle(4)))
    stop()
    assert service.runs == 5
    assert [event.kind for event in seen].count("contended") == 4  # the last one has not queued


async def test_reruns_that_find_what_they_had_meant_to_create_run_side_by_side(service):
    runs, inside = Counter(), []

    @service.once()
    async def handle(key):
        runs[key] += 1
        if runs[key] == 2:
            await service.wait_until(lambda: runs.total() == 12)
        if not await done(service.db.totals.find_one({"_id": "new"})):
            await service.insert("new", "totals")
        inside.append(key)
        if inside[0] == key:
            await service.wait_until(lambda: queued() == 6)
        elif inside.index(key) >= 3:
            await service.wait_until(lambda: len(inside) == 6)
        await service.insert(key)

    with race_elsewhere(service):
        calls = await queue_up(service, handle, range(6))
    await asyncio.gather(*calls)
    assert (service.runs, service.stored()) == (12, [*range(6)])


async def test_reruns_that_insert_the_next_number_go_one_at_a_time(service):
    runs = Counter()

    @service.once()
    async def handle(key):
        runs[key] += 1
        if runs[key] == 2:
            await service.wait_until(lambda: runs.total() >= 12)
        await service.insert(await done(service.db.c.count_documents({})))
        if runs[key] == 2 and Context().run(service.stored) == [0]:
            await service.wait_until(lambda: queued() == 6)

    with service.plain_db.client.start_session() as session, session.start_transaction():
        service.plain_db.c.insert_one({"_id": 0}, session=session)
        calls = await queue_up(service, handle, range(6))
    await asyncio.gather(*calls)
    assert (service.runs, service.stored()) == (12, [*range(7)])


async def test_try_beside_a_holder_that_has_the_lock_keeps_the_order(service):
    order = []

    def tries():
        return len(service.log.failures) - conflicts[0]

    @service.once()
    async def handle(key):
        await increment(service)
        if key == 0:
            conflicts.append(len(service.log.failures))
            await service.wait_until(lambda: tries() >= 2)
            senders.update(command["comment"] for command in service.log.commands("update"))
        order.append(key)

    conflicts, senders = [], set()
    with locked_elsewhere(service):
        calls = await queue_up(service, handle, range(3))
    await asyncio.gather(*calls)
    assert (order, len(senders), service.runs) == ([0, 1, 2], 2, 3)


async def test_call_with_less_time_than_a_turn_takes_goes_to_the_back(
    service, skip_time, monkeypatch
):
    for event in ("on_written", "on_commit"):  # no call tries before the first turn has ended
        monkeypatch.setattr(QUEUES, event, lambda _turn: None)
    service.connect(handler_retry_ms=3_600_000)
    order = []

    @service.once()
    async def slow(key):
        await increment(service)
        skip_time(1_000)

    @service.once(timeout=1_500)
    async def hurried(key):
        await increment(service)
        order.append(key)

    with locked_elsewhere(service):
        calls = await queue_up(service, slow, ["slow"])
        calls += await queue_up(service, hurried, ["hurried"])
        calls += await queue_up(service, counting(service, order), ["patient"])
    await asyncio.gather(*calls)
    assert order == ["patient", "hurried"]


@pytest.mark.parametrize("has_turn", [False, True])
async def test_handler_that_hangs_past_its_deadline_loses_its_locks(
    service, skip_time, monkeypatch, has_turn
):
    monkeypatch.setattr("saferetry._client.retry.reaper._MAX_IDLE", 0.2)
    is_late, is_over = threading.Event(), threading.Event()

    @service.once(timeout=PATIENCE)
    async def hang(key):
        await increment(service)
        skip_time(PATIENCE)
        is_late.set()
        await service.wait_until(is_over.is_set)

    if has_turn:
        with locked_elsewhere(service):
            [hanging] = await queue_up(service, hang, [0])
    else:
        hanging = await start(service, lambda: hang(0))
    await asyncio.to_thread(is_late.wait, PATIENCE)
    await (await start(service, lambda: counting(service)(1)))
    assert not hanging.done()
    is_over.set()
    with pytest.raises(PyMongoError, match="deadline"):
        await hanging
    assert service.stored("n", "totals") == [0, 1]


async def increment_hot(service, _key):
    await increment(service)


async def write_first_item(service, _key):
    await write_own_item(service, 0)


INDEPENDENT = (upsert_shared, insert_shared, write_own_item, write_own_document)
CONFLICTING = (increment_hot, read_and_write, write_first_item)


@pytest.mark.usefixtures("stock")
@pytest.mark.parametrize("seed", range(3))
async def test_no_call_stays_queued_behind_calls_that_it_does_not_conflict_with(service, seed):
    """Each independent call, and each rerun's lookup, lasts until all independent ones have begun.

    The calls that do conflict share their queues, and must get through meanwhile.
    """
    rng = random.Random(2 * seed + service.api.is_async)
    writes = {key: rng.choice(INDEPENDENT + CONFLICTING) for key in range(1, 21)}
    inserts_first = {key for key in writes if rng.random() < 0.3}
    independent = {key for key, write in writes.items() if write in INDEPENDENT}
    inside, runs = set(), Counter()

    async def work(key):
        runs[key] += 1
        if runs[key] > 1:
            await service.wait_until(lambda: inside >= independent)
        if key in inserts_first:
            await service.insert(key)
        await writes[key](service, key)
        inside.add(key)
        if key in independent:
            await service.wait_until(lambda: inside == writes.keys())

    handlers = [
        service.once(name=f"handler-{timeout}", timeout=timeout)(work)
        for timeout in (None, 2 * PATIENCE, 4 * PATIENCE)
    ]

    async def call(key):
        handle = rng.choice(handlers)
        return await start(service, lambda: handle(key))

    early = rng.sample(sorted(writes), 12)
    with race_elsewhere(service), locked_elsewhere(service):
        calls = [await call(key) for key in early]
        await asyncio.to_thread(eventually, lambda: len(runs) == len(early))
    calls += [await call(key) for key in writes.keys() - early]
    await asyncio.gather(*calls)

    kinds = Counter(writes.values())
    database = service.plain_db
    assert (
        database.totals.find_one({"_id": "a"})["n"] == kinds[increment_hot] + kinds[read_and_write]
    )
    assert sum(service.stored("n", "stock")) == kinds[write_own_item] + kinds[write_first_item]
    assert set(service.stored()) == inserts_first
