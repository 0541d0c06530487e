"""A poll that does not fit into the server's cache is divided, or its error says what to do."""

import pytest
from pymongo.errors import OperationFailure, PyMongoError

from saferetry.testing import make_message
from tests.support import fail_command
from tests.support.clock import shorten_backoff
from tests.support.driving import done

WRITE_CONFLICT = 112
TOO_LARGE_FOR_CACHE = 388
POLL = [make_message(n, topic="orders", offset=n, timestamp=1) for n in range(4)]

anywhere = pytest.mark.parametrize(
    ("command", "collection"),
    [("insert", "c"), ("insert", "saferetry_records"), ("commitTransaction", None)],
)


def failing(service, command, collection, code, **options):
    if collection is not None:
        options["namespace"] = service.plain_db[collection].full_name
    admin = service.plain_db.client
    return fail_command(
        admin, app_name=service.app.name, commands=[command], errorCode=code, **options
    )


def sink(service, lengths, failures=None):
    async def report(failure):
        failures.append(failure)

    @service.once(key=None, on_failure=None if failures is None else service.api.function(report))
    async def store(messages):
        lengths.append(len(messages))
        await done(service.db.c.insert_many([{"_id": each.offset()} for each in messages]))

    return store


@anywhere
async def test_batch_is_halved_wherever_the_cache_overflows(service, command, collection):
    lengths, failures = [], []
    store = sink(service, lengths, failures)
    with failing(service, command, collection, TOO_LARGE_FOR_CACHE, times=1):
        await done(store(POLL))
    assert lengths == [4, 2, 2]
    assert service.stored() == [0, 1, 2, 3]
    assert not failures


@anywhere
async def test_without_on_failure_the_advice_is_to_poll_fewer_messages(
    service, command, collection
):
    store = sink(service, [])
    fault = failing(service, command, collection, TOO_LARGE_FOR_CACHE, times=1)
    with fault, pytest.raises(PyMongoError) as raised:
        await done(store(POLL))
    notes = "".join(raised.value.__notes__)
    assert "poll fewer messages" in notes
    assert "its own key" not in notes
    assert service.stored() == []


async def test_conflict_blames_no_message_but_names_a_large_batch(
    service, driven_clock, monkeypatch
):
    shorten_backoff(monkeypatch, 0.5)
    service.connect(handler_retry_ms=1_000)
    lengths, failures = [], []
    store = sink(service, lengths, failures)
    fault = failing(service, "insert", "saferetry_records", WRITE_CONFLICT)
    with fault, pytest.raises(PyMongoError) as raised:
        await done(store(POLL))
    assert "very large batch" in "".join(raised.value.__notes__)
    assert set(lengths) == {4}
    assert not failures


async def test_a_conflict_that_is_a_full_cache_is_called_too_large(service, driven_clock):
    """This is what MongoDB 8.0 replies if a collection's first write finds the cache full."""
    text = (
        "Caused by :: Rollback ocurred while performing initial write to 'shop.c'. Reason: "
        "'transaction rolled back because of cache overflow' :: Please retry your operation"
    )

    def overflow(*_arguments):
        raise OperationFailure(text, WRITE_CONFLICT, {"code": WRITE_CONFLICT, "errmsg": text})

    @service.once()
    async def load(key):
        await service.insert(key)

    service.connect(handler_retry_ms=20)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("saferetry._handlers.idempotency.store.RecordStore.save", overflow)
        with pytest.raises(OperationFailure) as raised:
            await done(load("k"))
    (note,) = raised.value.__notes__
    assert "too large for one transaction" in note
    assert "can be repeated" not in note
    assert service.stored() == []
