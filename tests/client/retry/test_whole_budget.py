"""An outage that passes ends no call early, and lengthens no handler's call."""

from contextlib import nullcontext

import pymongo
import pytest
from pymongo import UpdateOne, common
from pymongo.errors import OperationFailure

from saferetry import App, Settings, events
from saferetry.errors import may_have_been_applied
from tests.support import PATIENCE, fail_command, random_name
from tests.support.clock import shorten_backoff
from tests.support.driving import done
from tests.support.service import service

__all__ = ["service"]

KEY_NOT_FOUND = 211
INCREMENT = {"$inc": {"n": 1}}
REJECTED = {"errorCode": 262}

limits = pytest.mark.parametrize("limit", ["budget", "timeoutMS", "pymongo.timeout"])


def limited(store, limit):
    """Return the store's collection, and a context for the calls."""
    options = {"timeoutMS": int(1000 * PATIENCE)} if limit == "timeoutMS" else {}
    context = pymongo.timeout(PATIENCE) if limit == "pymongo.timeout" else nullcontext()
    return store.orders(**options), context


@limits
async def test_calls_wait_for_a_restarted_member_to_load_its_keys(store, limit):
    orders, context = limited(store, limit)
    statements = [UpdateOne({"_id": number}, INCREMENT) for number in (1, 2)]
    with context:
        with store.fail("update", times=3, errorCode=KEY_NOT_FOUND):
            await done(orders.update_one({"_id": 0}, INCREMENT))
        with store.fail("update", times=3, errorCode=KEY_NOT_FOUND):
            await done(orders.bulk_write(statements))
        with store.fail("find", times=3, errorCode=KEY_NOT_FOUND):
            assert (await done(orders.find_one({"_id": 0})))["n"] == 1
    assert store.values() == [1, 1, 1]


@limits
async def test_update_many_is_not_resent_for_a_missing_key(store, limit):
    orders, context = limited(store, limit)
    fault = store.fail("update", errorCode=KEY_NOT_FOUND)
    with fault, context, pytest.raises(OperationFailure) as raised:
        await done(orders.update_many({}, INCREMENT))
    assert may_have_been_applied(raised.value)
    assert store.log.sends("update") == 1


@pytest.mark.parametrize("options", [{}, {"timeoutMS": 60_000}], ids=["budget", "timeoutMS"])
@pytest.mark.parametrize("command", ["find", "insert", "commitTransaction"])
async def test_handler_waits_for_a_restarted_member_to_load_its_keys(service, command, options):
    service.connect(**options)

    @service.once()
    async def handle(key):
        await service.insert(key)

    admin = service.plain_db.client
    with fail_command(
        admin, app_name=service.app.name, commands=[command], times=3, errorCode=KEY_NOT_FOUND
    ):
        await done(handle("k"))
    assert service.stored() == ["k"]


async def test_handlers_lookup_outlasts_a_briefly_rejected_login_under_a_timeout(service, login):
    service.client_options = login | {"authSource": "admin"}
    service.connect(timeoutMS=60_000)

    @service.once()
    async def handle(key):
        await service.insert(key)

    await done(handle("first"))
    service.proxy.arm(command="find", times=1)
    admin = service.plain_db.client
    with fail_command(
        admin, app_name=service.app.name, commands=["saslContinue"], times=2, errorCode=18
    ):
        await done(handle("second"))
    assert service.stored() == ["first", "second"]


@pytest.mark.deadline_may_pass_first
async def test_call_that_begins_in_an_outage_outlasts_the_default_wait_for_a_server(
    store, monkeypatch, request
):
    monkeypatch.setattr(common, "SERVER_SELECTION_TIMEOUT", 0.1)
    store.proxy.arm(mode="refuse_new")
    orders = store.orders()
    request.addfinalizer(events.listen(lambda _event: store.proxy.recover()))
    await done(orders.update_one({"_id": 0}, INCREMENT))
    assert store.values() == [1, 0, 0]


@pytest.mark.parametrize(
    ("in_uri", "keywords", "seconds"),
    [
        ({}, {}, 60),
        ({"serverSelectionTimeoutMS": 30_000}, {}, 30),
        ({}, {"serverselectiontimeoutms": 30_000}, 30),
    ],
    ids=["default", "URI", "keyword"],
)
async def test_only_a_chosen_selection_timeout_shortens_the_budget(
    store, driven_clock, monkeypatch, in_uri, keywords, seconds
):
    shorten_backoff(monkeypatch, 10, "OPERATION")
    uri = store.proxy.uri(appName=store.app_name, socketTimeoutMS=0, **in_uri)
    client = store.api.client(uri, saferetry=Settings(retry_ms=60_000), **keywords)
    started = driven_clock.now
    with store.fail("find", **REJECTED), pytest.raises(OperationFailure):
        await done(client.shop[store.name].find_one())
    assert driven_clock.now - started == pytest.approx(seconds)


async def test_long_retry_budget_does_not_lengthen_a_handlers_call(
    store, driven_clock, monkeypatch
):
    shorten_backoff(monkeypatch, 10, "OPERATION")
    uri = store.proxy.uri("shop", appName=store.app_name, socketTimeoutMS=0)
    client = store.api.client(uri, saferetry=Settings(retry_ms=75_000, handler_retry_ms=5_000))

    async def handle(key):
        await done(client.shop[store.name].insert_one({"_id": key}))

    handler = App(random_name("app"), client).once(key="key")(store.api.function(handle))
    await done(handler("first"))
    started = driven_clock.now
    with store.fail("find", **REJECTED), pytest.raises(OperationFailure):
        await done(handler("second"))
    assert driven_clock.now - started == pytest.approx(30)


async def test_login_that_stays_rejected_does_not_keep_a_handler_until_its_timeout(
    service, login, driven_clock, monkeypatch
):
    shorten_backoff(monkeypatch, 1, "OPERATION")
    service.client_options = login | {"authSource": "admin"}
    service.connect(timeoutMS=20_000)

    @service.once()
    async def handle(key):
        await service.insert(key)

    await done(handle("first"))
    service.proxy.arm(command="find", times=1)
    started = driven_clock.now
    admin = service.plain_db.client
    fault = fail_command(admin, app_name=service.app.name, commands=["saslContinue"], errorCode=18)
    with fault, pytest.raises(OperationFailure) as raised:
        await done(handle("second"))
    assert raised.value.code == 18
    assert driven_clock.now - started < 10
