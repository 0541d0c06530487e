"""Calls that queue for the documents "a" and "b" of the collection `totals`."""

import asyncio
import math
import threading
from contextlib import contextmanager
from uuid import uuid4

import pytest

from saferetry._engine.transaction.queues import QUEUES, Caller
from tests.support import eventually
from tests.support.driving import done

INCREMENT = {"$inc": {"n": 1}}


@pytest.fixture
def totals(service):
    """Create the documents, and check that the test leaves no queue behind."""
    service.plain_db.totals.insert_many({"_id": name, "n": 0} for name in "ab")
    service.plain_db.create_collection("c")
    yield
    assert not QUEUES.by_document


@pytest.fixture
def endless_turns(monkeypatch):
    """Let no turn expire, so that a call which must not wait cannot get through by waiting."""
    monkeypatch.setattr("saferetry._engine.transaction.queues._LEASE", math.inf)


async def increment(service, name="a"):
    await done(service.db.totals.update_one({"_id": name}, INCREMENT))


def transactions(service):
    return sum("startTransaction" in command for command in service.log.commands())


def queued():
    queues = QUEUES.by_document.copy().values()
    return sum(len(queue.waiting) + len(queue.holders) for queue in queues)


@contextmanager
def locked_elsewhere(service, name="a"):
    """Lock the document as another process would."""
    with service.plain_db.client.start_session() as session, session.start_transaction():
        service.plain_db.totals.update_one({"_id": name}, {"$set": {"by": 1}}, session=session)
        yield


async def start(service, call, *, until_queued=None):
    """Start a call in a thread or task, and return its future once the queue has that length."""
    if service.api.is_async:
        future = asyncio.ensure_future(call())
    else:
        future = asyncio.get_running_loop().create_future()
        loop = future.get_loop()

        def run():
            try:
                loop.call_soon_threadsafe(future.set_result, call())
            except Exception as exc:  # noqa: BLE001
                loop.call_soon_threadsafe(future.set_exception, exc)

        threading.Thread(target=run).start()
    await asyncio.to_thread(eventually, lambda: until_queued in (None, queued()), 60)
    return future


async def queue_up(service, handle, keys):
    before = queued()
    return [
        await start(service, lambda key=key: handle(key), until_queued=before + count)
        for count, key in enumerate(keys, 1)
    ]


def counting(service, order=None, **options):
    @service.once(**options)
    async def handle(key):
        await increment(service)
        await service.insert(key)
        if order is not None:
            order.append(key)

    return handle


def request(queues, documents, previous=None, label=None, *, only_reads=False, **caller):
    turn = queues.request(Caller(label or uuid4().hex, **caller), frozenset(documents), previous)
    turn.only_reads = only_reads
    return turn
