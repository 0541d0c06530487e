"""`best_effort_on_commit` under conflicts and faults, and what it costs."""

import gc
import weakref
from collections import Counter
from contextvars import Context

import pytest

from saferetry import App, best_effort_on_commit
from saferetry._client.retry.operation_budget import has_outer_retries
from saferetry._tools.rerun_plugin.rerunner import Rerunner
from saferetry.testing import AsyncMockClient, MockClient, feed_async, lose_reply
from tests.support import fail_command
from tests.support.driving import done
from tests.support.service import sync_only


def counting_handler(service, counted):
    service.plain_db.create_collection("c")

    @service.once()
    async def handle(key):
        await service.insert(key)
        best_effort_on_commit(counted.append, key)

    return handle


async def test_a_counter_is_exact_although_conflicts_rerun_the_handler(service):
    service.plain_db.c.insert_one({"_id": "total", "n": 0})
    counted = Counter()

    @service.once()
    async def meter(key):
        total = await done(service.db.c.find_one())
        best_effort_on_commit(counted.update, [key])
        if service.runs % 2:
            Context().run(service.plain_db.c.update_one, {}, {"$inc": {"n": 100}})
        await done(service.db.c.update_one({}, {"$set": {"n": total["n"] + 1}}))

    for key in range(5):
        await done(meter(key))
    assert (service.runs, service.stored("n")) == (10, [505])
    assert counted == Counter(range(5))


async def test_of_concurrent_calls_with_one_key_only_one_runs_its_callback(service):
    counted = []
    await service.call_concurrently(counting_handler(service, counted), *["order-7"] * 6)
    assert counted == ["order-7"]


async def test_callbacks_store_nothing_and_send_no_command(service):
    counted = []
    with_callback = counting_handler(service, counted)

    @service.once()
    async def plain(key):
        await service.insert(key)

    async def commands_of(handler, key):
        service.log.clear()
        await done(handler(key))
        return service.log.names()

    await done(plain("first"))
    assert await commands_of(with_callback, "a") == await commands_of(plain, "b")
    assert counted == ["a"]
    assert len({tuple(record) for record in service.records.find()}) == 1
    assert sorted(service.plain_db.list_collection_names()) == ["c", "saferetry_records"]


async def test_a_commit_that_its_own_retry_confirms_runs_the_callback_once(service):
    counted = []
    handle = counting_handler(service, counted)
    await done(handle("first"))
    with lose_reply(service.client):
        await done(handle("second"))
    assert counted == ["first", "second"]


@pytest.mark.parametrize("is_topic", [False, True], ids=["once", "topic"])
async def test_a_commit_that_only_a_lookup_confirms_drops_the_callback(
    service, driven_clock, is_topic
):
    service.connect(handler_retry_ms=1_000)
    counted = []

    async def handle(key):
        await service.insert("order-7")
        best_effort_on_commit(counted.append, key)

    decorator = service.app.topic("orders") if is_topic else service.app.once(key="key")
    handler = decorator(service.api.function(handle))
    with fail_command(
        service.plain_db.client,
        app_name=service.app.name,
        commands=["commitTransaction"],
        writeConcernError={"code": 64, "errmsg": "timed out", "errInfo": {"wtimeout": True}},
    ):
        await done(feed_async(service.app, "orders", b"a") if is_topic else handler("order-7"))
    assert (service.stored(), counted) == (["order-7"], [])


async def test_a_callback_can_call_for_the_document_that_its_handler_has_locked(service):
    @service.once()
    async def increment(key):
        await done(service.db.c.update_one({"_id": 1}, {"$inc": {"n": 1}}, upsert=True))
        if key == "first":
            best_effort_on_commit(lambda: increment("second"))

    await done(increment("first"))
    assert (service.runs, service.stored("n")) == (2, [2])


async def test_a_callbacks_write_is_retried_as_outside_a_handler(service, driven_clock, caplog):
    @service.once()
    async def handle(key):
        await service.insert(key)
        best_effort_on_commit(service.db.cache.update_one, {}, {"$set": {"n": 1}}, upsert=True)

    with fail_command(
        service.plain_db.client,
        app_name=service.app.name,
        commands=["update"],
        errorCode=262,
        errorLabels=["RetryableWriteError"],
        times=4,
    ):
        await done(handle("order-7"))
    assert service.stored("n", "cache") == [1]
    assert "callback" not in caplog.text


async def test_the_client_does_not_leave_a_callbacks_retries_to_the_handler(service):
    seen = []

    @service.once()
    async def handle(key):
        seen.append(has_outer_retries.get())
        best_effort_on_commit(lambda: seen.append(has_outer_retries.get()))

    await done(handle("order-7"))
    assert seen == [True, False]


async def test_a_callbacks_write_survives_the_rollback_of_a_caller_on_another_cluster(api):
    new_client = AsyncMockClient if api.is_async else MockClient
    shop, billing = (
        App("shop", new_client(), database="d"),
        App("billing", new_client(), database="d"),
    )
    cache = shop.client.d.cache

    async def bill(key):
        await done(billing.client.d.bills.insert_one({"_id": key}))
        best_effort_on_commit(cache.insert_one, {"_id": key})

    async def place(key):
        await done(charge(key))
        raise ValueError(key)

    charge = billing.once(key="key")(api.function(bill))
    with pytest.raises(ValueError, match="order-7"):
        await done(shop.once(key="key")(api.function(place))("order-7"))
    assert await done(cache.count_documents({})) == 1


async def test_the_rerun_plugin_runs_a_callback_once_and_still_judges_the_handler(service):
    seen = set()

    @service.once()
    async def handle(key):
        await service.insert(key)
        if key not in seen:
            seen.add(key)
            await service.insert("only in the first attempt")
        best_effort_on_commit(service.db.cache.insert_one, {"key": key})

    rerunner = Rerunner()
    with rerunner.installed():
        await done(handle("order-7"))
    assert (service.runs, service.stored("key", "cache")) == (2, ["order-7"])
    assert len(rerunner.take_findings().breaches) == 1


@sync_only
async def test_a_callbacks_arguments_do_not_wait_for_the_cycle_collector(service):
    class Report:
        pass

    references = []

    @service.once()
    async def handle(key):
        report = Report()
        references.append(weakref.ref(report))
        best_effort_on_commit(repr, report)
        await service.insert(key)

    gc.disable()
    try:
        handle("order-7")
        assert references[0]() is None
    finally:
        gc.enable()
