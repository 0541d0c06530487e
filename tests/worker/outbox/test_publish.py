"""A message is stored if, and only if, the code that published it commits."""

import asyncio
import contextlib
from contextvars import copy_context

import pytest
from pymongo.errors import PyMongoError

from saferetry import App
from saferetry.errors import TransactionUsageError
from saferetry.testing import feed_async
from tests.support import fail_command, random_name
from tests.support.driving import done
from tests.support.service import async_only, sync_only


def published(service):
    return [each["value"].decode() for each in service.plain_db.saferetry_outbox.find().sort("ts")]


def publishing(service):
    @service.once()
    async def handle(key):
        service.app.publish("events", key)

    return handle


@pytest.mark.usefixtures("driven_clock")  # a statement that seems slow adds a record lookup
async def test_messages_are_stored_in_order_by_one_more_command(service):
    @service.once()
    async def handle(key):
        headers = [("v", "1"), ("saferetry-id", "forwarded"), ("v", None)]
        service.app.publish("events", "é", key=key, headers=headers)
        await service.insert(key)
        service.app.publish("events", b"second")

    await done(handle("a"))
    service.log.clear()
    await done(handle("b"))
    assert service.log.names() == ["find", "insert", "insert", "insert", "commitTransaction"]
    assert service.runs == 2
    outbox = service.plain_db.saferetry_outbox
    assert published(service) == ["é", "second"] * 2
    assert outbox.find_one({"key": b"a"})["headers"] == [["v", b"1"], ["v", None]]
    assert len(outbox.distinct("ts")) == len(outbox.distinct("id")) == 4
    assert len(outbox.index_information()) == 4


async def test_a_handler_that_does_not_publish_never_touches_the_outbox(service):
    @service.once()
    async def handle(key):
        await service.insert(key)

    await done(handle("a"))
    assert "saferetry_outbox" not in str(service.log.commands())


async def test_a_handler_that_only_publishes_is_recorded_also_when_nested(service):
    handle = publishing(service)

    @service.once()
    async def outer(key):
        await done(handle("nested"))

    for key in "aab":
        await done(handle(key))
        await done(outer(key))
    assert published(service) == ["a", "nested", "b"]


async def test_on_failure_replaces_the_messages_of_the_handler(service):
    async def reject(failure):
        service.app.publish("events", "rejected")

    @service.once(on_failure=service.api.function(reject))
    async def handle(key):
        service.app.publish("events", "placed")
        raise ValueError

    @service.once()
    async def outer(key):
        await done(handle("nested"))

    await done(handle("a"))
    await done(outer("a"))
    assert published(service) == ["rejected"] * 2


async def test_a_failed_nested_call_drops_only_its_own_messages(service):
    contexts = []

    @service.once()
    async def inner(key):
        service.app.publish("events", "undone")
        contexts[0].run(service.app.publish, "events", "meanwhile")
        contexts.append(copy_context())
        raise ValueError

    @service.once()
    async def outer(key):
        contexts[:] = [copy_context()]
        service.app.publish("events", "before")
        with contextlib.suppress(ValueError):
            await done(inner(key))
        with pytest.raises(TransactionUsageError):
            contexts[1].run(service.app.publish, "events", "late")
        service.app.publish("events", "after")

    await done(outer("a"))
    assert published(service) == ["before", "meanwhile", "after"]


async def test_the_applications_own_transaction_decides_on_its_messages(service):
    @service.once()
    async def handle(key):
        session = service.client.start_session()
        for end in (session.abort_transaction, session.commit_transaction):
            await done(session.start_transaction())
            service.app.publish("events", end.__name__)
            await done(end())
            service.app.publish("events", "outside")
        await done(session.end_session())

    await done(handle("a"))
    assert published(service) == ["outside", "commit_transaction", "outside"]


@pytest.mark.parametrize("command", ["insert", "createIndexes", "commitTransaction"])
@pytest.mark.parametrize("can_replay", [True, False])
async def test_replays_and_reruns_store_a_message_once(
    service, admin, request, command, can_replay
):
    if not can_replay:
        request.getfixturevalue("replay_disabled")
    service.plain_db.saferetry_records.create_index("expires", expireAfterSeconds=0)
    fault = {"closeConnection": True} if command == "createIndexes" else {"errorCode": 251}
    with fail_command(admin, app_name=service.app.name, commands=[command], times=2, **fault):
        await done(publishing(service)("a"))
    assert service.log.failures
    assert published(service) == ["a"]


async def test_a_handler_that_overruns_its_deadline_publishes_nothing(service):
    @service.once(timeout=0.3)
    async def handle(key):
        service.app.publish("events", key)
        await done(service.sleep(0.4))

    with pytest.raises(PyMongoError):
        await done(handle("a"))
    assert published(service) == []


async def test_conflicting_handlers_are_stamped_in_commit_order(service):
    service.plain_db.c.insert_one({"_id": 1, "keys": []})

    @service.once()
    async def handle(key):
        service.app.publish("events", key)
        await done(service.db.c.update_one({"_id": 1}, {"$push": {"keys": key}}))

    await service.call_concurrently(handle, *"abcdef")
    assert [published(service)] == service.stored("keys")


async def test_publishing_outside_a_transaction_is_refused(service):
    contexts = [copy_context()]

    @service.once()
    async def handle(key):
        contexts.append(copy_context())

    await done(handle("a"))
    for context in contexts:
        with pytest.raises(TransactionUsageError, match="handler"):
            context.run(service.app.publish, "events", "late")


async def test_another_app_can_publish_only_with_the_same_client(service):
    other = App(random_name("app"), service.client)

    @service.once()
    async def handle(key):
        service.app.publish("events", key)
        other.publish("events", key)

    await done(handle("a"))
    other.client = service.api.client(service.proxy.uri(service.plain_db.name))
    with pytest.raises(TransactionUsageError, match="another client"):
        await done(handle("b"))
    assert service.stored("app", "saferetry_outbox") == sorted([service.app.name, other.name])


@pytest.mark.parametrize("options", [{}, {"max_batch_size": 10}, {"batch": True}], ids=str)
async def test_a_dead_letter_publishes_nothing_and_its_neighbours_once(service, options):
    @service.app.topic("orders", dead_letters="dead", **options)
    @service.api.function
    async def handle(delivered):
        for message in delivered if isinstance(delivered, list) else [delivered]:
            service.app.publish("events", message.value())
            int(message.value())

    assert len(await feed_async(service.app, "orders", b"1", b"2", b"bad", b"3")) == 1
    assert published(service) == ["1", "2", "3"]


@async_only
@pytest.mark.parametrize("effect", ["publish", "write"])
async def test_the_offset_is_stored_with_the_effect_of_an_unawaited_task(service, effect):
    tasks = []

    async def take_effect():
        await done(
            service.app.publish("events", "a") if effect == "publish" else service.insert("a")
        )

    @service.app.topic("orders")
    async def handle(message):
        tasks.append(asyncio.create_task(take_effect()))

    await feed_async(service.app, "orders", b"1")
    assert published(service) + service.stored() == ["a"]
    assert service.plain_db.saferetry_progress.distinct("next") == [1]


@sync_only
async def test_what_kafka_would_refuse_is_refused_at_the_call(service):
    for error, mistake in [
        (TypeError, {"value": {"a": object()}}),
        (TypeError, {"value": 1}),
        (TypeError, {"key": 1}),
        (TypeError, {"topic": None}),
        (TypeError, {"headers": {"v": 1}}),
        (TypeError, {"headers": ["ab"]}),
        (ValueError, {"headers": {"a\0": ""}}),
        (ValueError, {"topic": "a b"}),
        (ValueError, {"topic": ".."}),
        (ValueError, {"value": bytes(500_000), "headers": {"v": bytes(500_000)}}),
    ]:
        with pytest.raises(error, match=r"app\.publish"):
            service.app.publish(**{"topic": "events", "value": b"", **mistake})
