"""What a message's data causes is its failure. What the program causes is nobody's."""

import asyncio
import json
import sys
from contextlib import suppress
from datetime import UTC, datetime

import pytest
from pymongo import CursorType

from saferetry.errors import (
    ConfigurationError,
    DriverMismatchError,
    KeyReusedError,
    SafeRetryError,
    StoredValueError,
    TransactionUsageError,
)
from saferetry.testing import feed_async, make_message
from tests.support.driving import done
from tests.support.service import async_only


def nested_list(depth):
    value = []
    for _ in range(depth - 1):
        value = [value]
    return value


INCOMPARABLE = {"surrogate": "\ud800", "null in a key": {"a\0": 1}, "deep": nested_list(700)}
UNSTORABLE = {**INCOMPARABLE, "integer": 2**64 - 1, "too deep for the server": nested_list(190)}


def each_of(values):
    return pytest.mark.parametrize("value", values.values(), ids=values)


def failures_of(service):
    """Return a list of failures, and an `on_failure` that adds to it and writes."""
    failures = []

    async def on_failure(failure):
        failures.append(failure)
        await done(service.db.failed.insert_one({"key": failure.key}))
        return "failed"

    return failures, service.api.function(on_failure)


def subscribe(service, work, **options):
    service.app.topic("orders", dead_letters="dead", **options)(service.api.function(work))


async def await_cancelled_task():
    task = asyncio.create_task(asyncio.Event().wait())
    task.cancel()
    await task


# Values


@pytest.mark.parametrize("use", ["after_commit", "result", "argument", "key"])
async def test_unusable_value_is_a_dead_letter(service, use):
    @service.app.after_commit
    def notify(value): ...

    @service.once(same=())
    async def echo(key, value):
        return value

    @service.once()
    async def compare(key, value): ...

    uses = {
        "after_commit": (lambda _key, value: notify(value), UNSTORABLE.values()),
        "result": (echo, [*UNSTORABLE.values(), "x" * 2**24]),
        "argument": (compare, INCOMPARABLE.values()),
        "key": (lambda _key, value: compare(value, None), ["\ud800", "x" * 2**23]),
    }
    call, values = uses[use]

    async def handle(message):
        await service.insert(message.offset())
        await done(call(message.offset(), json.loads(message.value())))

    subscribe(service, handle)
    payloads = [json.dumps(value).encode() for value in values]
    letters = await feed_async(service.app, "orders", *payloads, b'"good"')
    assert [letter.message.offset() for letter in letters] == list(range(len(payloads)))
    assert service.stored() == [len(payloads)]


@pytest.mark.parametrize("is_nested", [False, True])
async def test_unstorable_result_goes_to_on_failure(service, is_nested):
    failures, on_failure = failures_of(service)

    @service.once(on_failure=on_failure)
    async def echo(key):
        await service.insert(key)
        return UNSTORABLE[key]

    @service.once()
    async def outer(key):
        return await done(echo(key))

    for key in [*UNSTORABLE] * 2:
        assert await done((outer if is_nested else echo)(key)) == "failed"
    assert service.stored() == []
    assert service.stored("key", "failed") == sorted(UNSTORABLE)
    assert all(isinstance(failure.exception, ConfigurationError) for failure in failures)


async def test_incomparable_argument_goes_to_on_failure_once_for_its_key(service):
    failures, on_failure = failures_of(service)

    @service.once(on_failure=on_failure)
    async def handle(key, note=None): ...

    for key, value in [*INCOMPARABLE.items()] * 2:
        assert await done(handle(key, value)) == "failed"
        with pytest.raises(KeyReusedError):
            await done(handle(key))
    assert [failure.key for failure in failures] == list(INCOMPARABLE)
    assert service.runs == 0


@each_of({"surrogate": "\ud800", "long": "x" * 2**23})
async def test_unusable_key_goes_to_on_failure(service, value):
    failures, on_failure = failures_of(service)

    @service.once(on_failure=on_failure)
    async def handle(key): ...

    assert await done(handle(value)) == "failed"
    assert [failure.key for failure in failures] == [None]


@pytest.mark.usefixtures("without_cycle_collector")
async def test_deserialized_message_of_any_depth_does_not_stop_its_batch(service):
    failures, on_failure = failures_of(service)

    @service.once(key=None, on_failure=on_failure)
    async def handle(messages):
        for message in messages:
            await service.insert(message.offset())

    depths = [199, 200, 201, 202, sys.getrecursionlimit(), 1]
    messages = [make_message(offset=offset) for offset in range(len(depths))]
    for message, depth in zip(messages, depths, strict=True):
        message.set_value(nested_list(depth))
    await done(handle(messages))
    assert service.stored() == [0, 1, 2, 3, 5]
    assert [failure.key for failure in failures] == ["test/0/4"]


# The program


@pytest.mark.parametrize("is_wrapped", [False, True])
async def test_refusal_reaches_neither_on_failure_nor_a_dead_letter(service, is_wrapped):
    failures, on_failure = failures_of(service)
    errors = [ConfigurationError, DriverMismatchError, StoredValueError, TransactionUsageError]

    def refuse(number):
        error = errors[number]()
        raise ExceptionGroup("tasks", [error]) if is_wrapped else error

    @service.once(on_failure=on_failure)
    async def once(key):
        refuse(key)

    async def handle(message):
        refuse(int(message.value()))

    subscribe(service, handle)
    for number, error in enumerate(errors):
        with pytest.raises(ExceptionGroup if is_wrapped else error):
            await done(once(number))
        with pytest.raises(ExceptionGroup if is_wrapped else error, check=is_not_blamed):
            await feed_async(service.app, "orders", number)
    assert failures == []


def is_not_blamed(exc):
    return "is not at fault" in exc.__notes__[-1]


UNSUPPORTED = {
    "capped": lambda db: db.capped.insert_one({}),
    "capped bulk": lambda db: db.capped.insert_many([{}]),
    "capped delete": lambda db: db.capped.delete_many({}),
    "tailable": lambda db: db.capped.find(cursor_type=CursorType.TAILABLE).to_list(),
    "time series": lambda db: db.series.insert_one({"at": datetime.now(UTC)}),
    "system": lambda db: db["system.js"].insert_one({}),
    "invalid system": lambda db: db["system.login"].insert_one({}),
}


async def test_a_collection_that_no_transaction_supports_fails_only_its_message(service):
    failures, on_failure = failures_of(service)
    service.plain_db.create_collection("capped", capped=True, size=4096).insert_one({})
    service.plain_db.create_collection("series", timeseries={"timeField": "at"})
    operations = {**UNSUPPORTED, "good": lambda db: db.c.insert_one({})}

    @service.once(on_failure=on_failure)
    async def once(key):
        await done(operations[key](service.db))

    async def handle(message):
        await done(operations[message.value().decode()](service.db))

    subscribe(service, handle)
    letters = await feed_async(service.app, "orders", *operations)
    for name in operations:
        await done(once(name))
    assert [letter.message.value().decode() for letter in letters] == list(UNSUPPORTED)
    assert [failure.key for failure in failures] == list(UNSUPPORTED)
    assert len(service.stored()) == 2


async def test_a_release_that_can_only_write_to_such_a_collection_is_stopped(service):
    async def handle(message):
        await done(service.db["system.login"].insert_one({}))

    subscribe(service, handle, max_consecutive_failures=3)
    with pytest.raises(SafeRetryError, match="have failed in a row"):
        await feed_async(service.app, "orders", *range(3))


class Opaque:
    """A class that has no stored form."""


@pytest.mark.parametrize("use", ["after_commit", "result", "argument"])
async def test_unusable_class_is_the_programs_mistake(service, use):
    failures, on_failure = failures_of(service)

    @service.app.after_commit
    def notify(value): ...

    @service.once(on_failure=on_failure)
    async def handle(key, value) -> Opaque:
        if use == "after_commit":
            notify(Opaque())
        return Opaque()

    with pytest.raises(ConfigurationError):
        await done(handle("k", Opaque() if use == "argument" else None))
    assert failures == []


async def test_refusal_that_the_handler_disguises_does_not_reach_on_failure(service):
    failures, on_failure = failures_of(service)

    @service.once()
    async def inner(key):
        return object()

    @service.once(on_failure=on_failure)
    async def handle(key):
        with suppress(SafeRetryError):
            await done(inner(key))
        raise LookupError

    with pytest.raises(ConfigurationError):
        await done(handle("k"))
    assert failures == []


async def test_refusal_that_the_caller_is_handling_is_no_cause(service):
    _, on_failure = failures_of(service)

    @service.once(on_failure=on_failure)
    async def handle(key):
        raise LookupError

    try:
        raise ConfigurationError
    except ConfigurationError:
        assert await done(handle("k")) == "failed"
        assert await done(handle(None)) == "failed"


# Cancellation


@pytest.mark.parametrize("transaction", [True, False])
async def test_cancellation_of_something_else_is_a_dead_letter(service, transaction):
    async def handle(message):
        if message.value() == b"group":
            raise BaseExceptionGroup("tasks", [asyncio.CancelledError(), ValueError()])
        if message.value() == b"task":
            if service.api.is_async:
                await await_cancelled_task()
            raise asyncio.CancelledError
        await service.insert(message.offset())

    subscribe(service, handle, transaction=transaction)
    letters = await feed_async(service.app, "orders", "task", "group", "good")
    assert [letter.message.value() for letter in letters] == [b"task", b"group"]
    assert service.stored() == [2]


@async_only
async def test_only_the_cancellation_of_something_else_goes_to_on_failure(service):
    failures, on_failure = failures_of(service)
    is_waiting = asyncio.Event()

    @service.once(on_failure=on_failure)
    async def handle(key):
        await service.insert(key)
        if key == "other":
            await await_cancelled_task()
        is_waiting.set()
        await asyncio.Event().wait()

    assert await handle("other") == "failed"
    call = asyncio.ensure_future(handle("own"))
    await is_waiting.wait()
    call.cancel()
    with pytest.raises(asyncio.CancelledError):
        await call
    assert [failure.key for failure in failures] == ["other"]
    assert service.stored() == []


# Modified messages


def parts_of(message):
    return message.topic(), message.key(), message.value(), list(message.headers() or ())


def modify(message):
    message.headers().append(("appended", b""))
    message.set_headers([("other", b"")])
    message.set_value({"decoded": True})
    message.set_key(b"other")
    message.set_topic("other")


@pytest.mark.parametrize("form", ["single", "batch", "once"])
async def test_modified_message_is_restored_for_reruns_and_its_failure(service, form):
    messages = [
        make_message(value, key="k", headers={"h": "1"}, topic="orders", offset=offset)
        for offset, value in enumerate(["a", "bad", "c"])
    ]
    originals = [parts_of(message) for message in messages]
    seen = []

    async def handle(messages):
        for message in messages if isinstance(messages, list) else [messages]:
            seen.append((message.offset(), parts_of(message)))
            modify(message)
            await service.insert(message.offset())
            if len(seen) == 1:
                raise TimeoutError
            if message.offset() == 1:
                raise LookupError

    if form == "once":
        failures, on_failure = failures_of(service)
        decorate = service.once(key=None, retry_on=TimeoutError, on_failure=on_failure)
        await done(decorate(handle)(messages))
        (failed,) = [failure.arguments["messages"][0] for failure in failures]
    else:
        subscribe(service, handle, batch=form == "batch", retry_on=TimeoutError)
        (failed,) = [each.message for each in await feed_async(service.app, "orders", *messages)]
    assert parts_of(failed) == originals[1]
    assert len(seen) > len(messages)
    assert [parts for _, parts in seen] == [originals[offset] for offset, _ in seen]
    assert service.stored() == [0, 2]
