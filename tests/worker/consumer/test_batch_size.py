"""A failed batch ends before the call that has raised. If its size is to blame, it is halved."""

import json

import pytest
from pymongo.errors import OperationFailure

from saferetry._worker.consumer.processing.execution import BatchExecutor
from saferetry._worker.outbox.store import OutboxStore
from saferetry.testing import feed_async
from tests.support import fail_command
from tests.support.handlers import HandlerError
from tests.support.service import whole_batches

__all__ = ["whole_batches"]

pytestmark = pytest.mark.usefixtures("whole_batches")

BAD_VALUE = 2
WRITE_CONFLICT = 112
TOO_LARGE_FOR_CACHE = 388
OVERFLOW = "did not fit into MongoDB's cache"


@pytest.fixture
def sizes(monkeypatch):
    """The number of messages in each batch that was started."""
    started = []
    handler_batch = BatchExecutor.handler_batch

    def note(self, messages):
        started.append(len(messages))
        return handler_batch(self, messages)

    monkeypatch.setattr(BatchExecutor, "handler_batch", note)
    return started


def define(service, work, size, **options):
    """Register a handler that awaits `work` with each order's number."""

    async def handle(argument):
        for message in argument if options.get("batch") else [argument]:
            await work(message.value())

    topic = service.app.topic(
        "orders", value=json.loads, max_batch_size=size, dead_letters="dead", **options
    )
    topic(service.api.function(handle))


def publishing(service, payload=b""):
    async def publish(number):
        service.app.publish("receipts", payload, key=b"%d" % number)

    return publish


async def failed_among(service, count):
    letters = await feed_async(service.app, "orders", *(b"%d" % n for n in range(count)))
    return [int(letter.message.value()) for letter in letters]


def limit_outbox(monkeypatch, limit, code=TOO_LARGE_FOR_CACHE, text=""):
    """Reject a transaction that publishes more messages, which no failpoint can do."""
    insert = OutboxStore.insert

    def insert_if_small(self, documents, session):
        if len(documents) > limit:
            raise OperationFailure(text, code, {"code": code, "errmsg": text})
        return insert(self, documents, session)

    monkeypatch.setattr(OutboxStore, "insert", insert_if_small)


def published(service):
    return service.plain_db.saferetry_outbox.count_documents({})


@pytest.mark.parametrize("options", [{}, {"buffer_writes": True}, {"batch": True}], ids=str)
@pytest.mark.parametrize(
    ("code", "text"),
    [(TOO_LARGE_FOR_CACHE, ""), (WRITE_CONFLICT, "rolled back because of cache overflow")],
)
async def test_overflow_halves_the_batch_with_one_warning_and_keeps_it_small(
    service, sizes, monkeypatch, caplog, options, code, text
):
    limit_outbox(monkeypatch, 5, code, text)
    monkeypatch.setattr(BatchExecutor, "_may_rerun", lambda *_: False)  # as if time were up
    define(service, publishing(service), 16, **options)
    assert await failed_among(service, 24) == []
    assert sizes == [16, 8, *[4] * 6]
    assert published(service) == 24
    assert caplog.text.count(OVERFLOW) == 1
    assert "size 16" in caplog.text


@pytest.mark.parametrize(
    ("command", "expected"), [("commitTransaction", [8, 4, 4, 4, 4]), ("insert", [8, *[1] * 8])]
)
async def test_overflow_of_the_handlers_own_writes_counts_too(
    service, sizes, caplog, command, expected
):
    define(service, service.insert, 8)
    admin, name = service.plain_db.client, service.app.name
    options = {"namespace": service.plain_db.c.full_name} if command == "insert" else {}
    with fail_command(
        admin, app_name=name, commands=[command], errorCode=TOO_LARGE_FOR_CACHE, times=1, **options
    ):
        assert await failed_among(service, sum(expected[1:])) == []
    assert sizes == expected
    assert caplog.text.count(OVERFLOW) == 1


async def test_larger_batch_is_tried_again_after_a_while(service, sizes, monkeypatch):
    monkeypatch.setattr(
        "saferetry._worker.consumer.processing.batch_size._BATCHES_AFTER_OVERFLOW", 2
    )
    limit_outbox(monkeypatch, 5)
    define(service, publishing(service), 8)
    assert await failed_among(service, 24) == []
    assert sizes == [8, 4, 4, 4, 8, 4, 4, 4]


async def test_other_error_after_the_last_call_halves_the_batch_too(service, sizes, caplog):
    define(service, service.insert, 8)
    admin, name = service.plain_db.client, service.app.name
    with fail_command(
        admin, app_name=name, commands=["commitTransaction"], errorCode=BAD_VALUE, times=1
    ):
        assert await failed_among(service, 12) == []
    assert sizes == [8, 4, 8]
    assert OVERFLOW not in caplog.text


@pytest.mark.parametrize(
    ("options", "expected"), [({"buffer_writes": True}, [8, 6, 1]), ({}, [8, 1, 1])]
)
async def test_message_that_raises_still_ends_the_batch_at_that_message(
    service, sizes, caplog, options, expected
):
    async def work(number):
        await service.insert(number)
        if number == 6:
            raise HandlerError

    define(service, work, 8, **options)
    assert await failed_among(service, 12) == [6]
    assert sizes[:3] == expected
    assert sorted(service.stored()) == [number for number in range(12) if number != 6]
    assert OVERFLOW not in caplog.text


@pytest.mark.slow
async def test_hundred_megabytes_of_published_messages_pass_a_small_cache(service, sizes, caplog):
    """The tests' server has a cache of 256 MB, of which a transaction may fill about a tenth."""
    define(service, publishing(service, bytes(200_000)), 500)
    assert await failed_among(service, 500) == []
    assert published(service) == 500
    assert sizes[:2] == [500, 250]
    assert len(sizes) < 40
    assert caplog.text.count(OVERFLOW) == 1


async def test_batches_that_run_out_of_time_do_not_decode_all_waiting_messages(
    service, sizes, monkeypatch
):
    monkeypatch.setattr("saferetry._worker.consumer.processing.batch._MAX_DURATION", -1)
    define(service, service.insert, 32)
    assert await failed_among(service, 32) == []
    assert sizes == [32, 31, 16, 8, 4, *[2] * 26, 1]
