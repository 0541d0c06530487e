"""Forced reruns and their findings, sync and async, on a server and in memory."""

import asyncio
import itertools
import json
from contextlib import suppress
from contextvars import Context
from functools import partial
from unittest import mock

import pytest
from pymongo.errors import DuplicateKeyError

from saferetry import App, events, outside_transaction
from saferetry._tools.rerun_plugin.findings import Findings
from saferetry._tools.rerun_plugin.report import summary
from saferetry.errors import ConfigurationError, TransactionUsageError
from saferetry.testing import (
    AsyncMockClient,
    MockClient,
    deliver_twice,
    drain,
    feed_async,
    make_message,
)
from tests.support.service import whole_batches
from tests.tools.rerun_plugin.running import done, line_of
from tests.worker.outbox.running import committing

__all__ = ["whole_batches"]

line = partial(line_of, __file__)


@pytest.fixture
def kinds():
    seen = []
    stop = events.listen(lambda event: seen.append(event.kind))
    yield seen
    stop()


def assert_only_reruns(findings, count):
    assert findings == Findings(reruns=[mock.ANY] * count)


async def test_an_update_that_happens_to_change_nothing_still_counts(shop, found):
    milliseconds = iter([1, 2, 3, 3])

    @shop.once()
    async def place(key):
        await done(shop.db.orders.insert_one({"at": next(milliseconds)}))
        await done(shop.db.orders.update_one({}, {"$set": {"at": next(milliseconds)}}))

    await done(place(7))
    assert_only_reruns(found(), 1)


async def test_a_writing_call_runs_twice_and_commits_once(shop, found, kinds):
    @shop.once()
    async def place(key, items):
        shop.attempts += 1
        await done(shop.db.orders.insert_one({"_id": items.pop()}))
        with suppress(DuplicateKeyError):  # after which the statements are replayed
            await done(shop.db.orders.insert_one({"_id": "pen"}))
        return shop.attempts

    assert [await done(place(7, ["pen"])) for _ in range(2)] == [2, 2]
    assert await done(shop.db.orders.count_documents({})) == 1
    assert kinds == ["done", "skipped"]
    assert_only_reruns(found(), 1)


async def test_a_reading_call_runs_once_and_the_summary_says_so(shop, found):
    @shop.once()
    async def look(key):
        shop.attempts += 1
        return await done(shop.db.orders.count_documents({}))

    await done(look(7))
    assert shop.attempts == 1
    assert summary(found()).startswith("0 handler calls ran twice, so no rerun was checked")


async def test_a_missing_write_or_message_is_named(shop, found):
    @shop.once()
    async def register(key):
        shop.attempts += 1
        await done(shop.db.visits.insert_one({}))
        if shop.attempts == 1:
            await done(shop.db.customers.insert_many([{}]))  # cached
            shop.app.publish("customers", b"ada")  # published

    await done(register(7))
    (breach,) = found().breaches
    assert "register made 3 writes, but 1" in breach
    assert f"{line('cached')}: write to customers (first attempt: 1, second: 0)" in breach
    assert f"{line('published')}: write to the outbox" in breach
    assert "visits" not in breach


@pytest.mark.parametrize(("stored_version", "is_lost"), [(1, True), (2, False)])
async def test_the_same_write_must_not_match_less(shop, found, stored_version, is_lost):
    await done(shop.db.carts.insert_one({"version": stored_version}))

    @shop.once()
    async def clear(key):
        shop.attempts += 1
        await done(shop.db.carts.delete_one({"version": shop.attempts}))

    await done(clear(7))
    assert ["matched no document" in each for each in found().breaches] == [True] * is_lost


async def test_on_failure_hides_no_error_and_runs_twice_too(shop, found):
    tokens = {7: "secret"}
    attempts = []

    async def park(failure):
        attempts.append(failure.attempts)
        await done(shop.db.parked.insert_one({}))

    @shop.once(on_failure=shop.api.function(park))
    async def log_in(key):
        await done(shop.db.logins.insert_one({}))
        del tokens[key]  # token

    await done(log_in(7))
    findings = found()
    (breach,) = findings.breaches
    assert f"{line('token')}: KeyError: 7" in breach
    assert (attempts, findings.rollbacks) == ([1, 1], [])


async def test_an_error_in_retry_on_is_no_finding(shop, found):
    get_quote = mock.Mock(side_effect=[ConnectionError, 5, ConnectionError, 6])

    @shop.once(retry_on=ConnectionError)
    async def ship(key):
        await done(shop.db.parcels.insert_one({}))
        return get_quote()

    assert await done(ship(7)) == 6
    assert_only_reruns(found(), 1)


async def test_a_used_up_mock_gets_its_own_advice(in_memory, found):
    get_quote = mock.Mock(side_effect=[5])

    @in_memory.once()
    async def ship(key):
        await done(in_memory.db.parcels.insert_one({"price": get_quote()}))  # quote

    with pytest.raises(RuntimeError):
        await done(ship(7))
    (breach,) = found().breaches
    assert "side_effect" in breach
    assert line("quote") in breach


async def test_input_that_cannot_be_rewound_is_a_breach(shop, found):
    @shop.once(same=())
    async def store(key, upload):
        await done(shop.db.prices.insert_many(list(upload["rows"])))

    with pytest.raises(TransactionUsageError):
        await done(store(7, {"rows": ({"cents": cents} for cents in (100, 900))}))
    (breach,) = found().breaches
    assert "generator, which cannot be rewound" in breach


async def test_an_unusable_result_is_not_blamed_on_the_rerun(in_memory, found):
    @in_memory.once()
    async def place(key):
        await done(in_memory.db.orders.insert_one({}))
        return "\ud800"

    with pytest.raises(ConfigurationError):
        await done(place(7))
    assert found().breaches == []


async def test_only_an_unmarked_write_to_another_cluster_is_a_breach(shop, found, standalone):
    is_mock = isinstance(shop.client, MockClient)
    archive = (MockClient() if is_mock else shop.api.plain_client(standalone.uri))[shop.db.name]

    @shop.once()
    async def place(key):
        await done(archive.command("ping"))
        await done(archive.orders.find_one())
        await done(archive.orders.insert_one({}))  # archive
        with outside_transaction():
            await done(archive.audit.insert_one({}))

    await done(place(7))
    (breach,) = found().breaches
    assert "place writes to another cluster" in breach
    assert f"{line('archive')}: write to orders" in breach


@pytest.mark.parametrize("error", [LookupError, SystemExit])
async def test_rolled_back_writes_are_listed_once(shop, found, error):
    @shop.once()
    async def pay(key):
        await done(shop.db.payments.insert_one({}))  # payment
        raise error  # declined

    for key in (7, 8):
        with pytest.raises(error):
            await done(pay(key))
    findings = found()
    assert summary(findings).count(f"{line('declined')}: {error.__name__} in ") == 1
    assert summary(findings).count(f"{line('payment')}: write to payments") == 1
    assert findings.breaches == []


async def test_a_nested_failure_lists_only_its_own_writes(shop, found):
    @shop.once()
    async def reward(key):
        await done(shop.db.points.insert_one({}))  # points
        raise LookupError

    @shop.once()
    async def place(key):
        await done(shop.db.orders.insert_one({}))
        with suppress(LookupError):
            await done(reward(key))

    await done(place(7))
    findings = found()
    ((_, write),) = findings.rollbacks
    assert line("points") in write
    assert (len(findings.reruns), findings.breaches) == (1, [])


async def test_only_searches_after_a_write_are_listed(shop, found):
    parcels = shop.db.parcels

    @shop.once()
    async def pack(key):
        await done(parcels.count_documents({}))
        await done(parcels.insert_one({"_id": key}))
        await done(parcels.find_one(key))
        await done(parcels.find({"_id": key}).sort("packed").to_list())
        await done(shop.db.orders.count_documents({}))
        await done(parcels.count_documents({"packed": False}))  # count
        await done(parcels.find_one({"packed": False}))  # unpacked
        await done(parcels.find_one({"_id": {"$ne": key}}))  # others
        await done(parcels.distinct("packed"))  # distinct
        await done(parcels.aggregate([]))  # aggregate

    await done(pack(7))
    markers = ("count", "unpacked", "others", "distinct", "aggregate")
    assert {each.rpartition("/")[2] for each, _ in found().searches} == {
        f"{line(each)}: search in parcels" for each in markers
    }


async def test_competing_calls_are_not_blamed(shop, found):
    await done(shop.db.shows.insert_one({"left": 1}))

    @shop.once()
    async def sell(key):
        if await done(shop.db.shows.find_one_and_update({"left": 1}, {"$inc": {"left": -1}})):
            await done(shop.db.tickets.insert_one({}))

    async def buy(number):
        await done(sell(number))

    await shop.api.run_concurrently(buy, 3)
    findings = found()
    assert (len(findings.reruns), findings.breaches) == (3, [])
    assert await done(shop.db.tickets.count_documents({})) == 1


@pytest.mark.parametrize("is_own_write", [True, False])
async def test_only_another_writer_excuses_a_difference(on_server, admin, found, is_own_write):
    bans = admin[on_server.db.name].bans

    @on_server.once()
    async def place(key):
        if not await done(on_server.db.bans.find_one()):
            await done(on_server.db.orders.insert_one({}))
            with outside_transaction():
                bans.insert_one({}) if is_own_write else Context().run(bans.insert_one, {})

    await done(place(7))
    findings = found()
    assert bool(findings.breaches) == is_own_write
    assert ("overlapped" in summary(findings)) != is_own_write


async def test_deliver_twice_keeps_its_own_rerun(in_memory, found):
    @in_memory.once()
    async def place(key):
        in_memory.attempts += 1
        await done(in_memory.db.orders.insert_one({}))

    await done(deliver_twice(place, 7))
    assert in_memory.attempts == 2
    assert_only_reruns(found(), 0)


async def test_a_task_without_the_applications_code_gets_the_handlers_line(found):
    client = AsyncMockClient()
    pending = [{"item": "pen"}]

    @App("gathering", client).once(key="key")  # gathering
    async def flush(key):
        await asyncio.gather(*map(client.shop.orders.insert_one, pending))
        pending.clear()

    await flush(7)
    assert line("gathering") in found().breaches[0]


def test_an_installed_application_gets_its_own_lines(found, tmp_path):
    source = "def pay(key):\n    db.payments.insert_one({})\n    json.loads('')"
    file = tmp_path / "site-packages/billing.py"
    client = MockClient()
    module = {"__name__": "billing", "db": client.shop, "json": json}
    exec(compile(source, file, "exec"), module)
    with pytest.raises(json.JSONDecodeError):
        App("installed", client).once(key="key")(module["pay"])(7)
    assert found().rollbacks == [
        (f"{file}:3: JSONDecodeError in pay", f"{file}:2: write to payments")
    ]


# Batches


@pytest.mark.parametrize(
    ("slow_call", "expected"), [(0, "abcabc"), (2, "ababcc"), (4, "abcabc")], ids=str
)
async def test_a_batch_runs_again_with_the_same_messages(
    shop, found, kinds, monkeypatch, slow_call, expected
):
    calls = []
    clock = "saferetry._worker.consumer.processing.batch._working_time"
    monkeypatch.setattr(clock, lambda: float(len(calls) >= slow_call))

    @shop.app.topic("orders", value=json.loads, max_batch_size=10, buffer_writes=True)
    @shop.api.function
    async def on_order(message):
        calls.append(message.value().pop("item"))
        await done(shop.db.orders.insert_one({}))

    await feed_async(shop.app, "orders", *({"item": item} for item in "abc"))
    assert "".join(calls) == expected
    assert await done(shop.db.orders.count_documents({})) == 3
    assert set(kinds) == {"done"}
    assert_only_reruns(found(), 3)


async def test_a_bad_message_lists_no_write_of_its_neighbours(shop, found):
    outage = mock.Mock(side_effect=itertools.chain([ConnectionError] * 2, itertools.repeat(None)))

    @shop.app.topic("orders", max_batch_size=10, dead_letters="dead", retry_on=ConnectionError)
    @shop.api.function
    async def on_order(message):
        await done(shop.db.orders.insert_one({"count": int(message.value())}))
        outage()

    assert len(await feed_async(shop.app, "orders", b"1", b"2", b"many", b"3")) == 1
    assert_only_reruns(found(), 3)


@pytest.mark.usefixtures("whole_batches")
@pytest.mark.parametrize("retry_on", [(), ConnectionError], ids=["failure", "retried"])
async def test_an_error_in_a_batchs_rerun_is_not_taken_for_missing_writes(shop, found, retry_on):
    outcomes = itertools.chain([None] * 3, [ConnectionError], itertools.repeat(None))
    ask_service = mock.Mock(side_effect=outcomes)

    @shop.app.topic("orders", max_batch_size=10, dead_letters="dead", retry_on=retry_on)
    @shop.api.function
    async def on_order(message):
        ask_service()  # service
        await done(shop.db.orders.insert_one({}))

    assert await feed_async(shop.app, "orders", b"1", b"2") == []
    assert ask_service.call_count > 4
    breaches = found().breaches
    if retry_on:
        assert breaches == []
    else:
        assert f"{line('service')}: ConnectionError" in breaches[0]


@pytest.mark.parametrize("options", [{"max_batch_size": 10}, {"buffer_writes": True}], ids=str)
async def test_a_rerun_does_not_take_its_own_keys_for_duplicates(shop, found, kinds, options):
    calls = []

    @shop.app.topic("orders", key="item", same=(), dead_letters="dead", **options)
    @shop.api.function
    async def on_order(item: str):
        calls.append(item)
        await done(shop.db.orders.insert_one({"count": int(item)}))

    assert len(await feed_async(shop.app, "orders", "1", "1", "many", "2", "1")) == 1
    assert await done(shop.db.orders.count_documents({})) == 2
    assert calls.count("2") == 2
    assert kinds.count("skipped") == 2
    assert_only_reruns(found(), 2)


async def test_a_dead_letter_hides_no_error(shop, found):
    unused = {b"a", b"b"}

    @shop.app.topic("coupons", max_batch_size=10, batch=True, dead_letters="dead")
    @shop.api.function
    async def on_coupons(messages):
        for message in messages:
            unused.remove(message.value())  # coupon
            await done(shop.db.coupons.insert_one({}))

    await feed_async(shop.app, "coupons", b"a", b"b")
    assert f"{line('coupon')}: KeyError" in found().breaches[0]


async def test_each_part_of_a_polled_batch_runs_twice(shop, found):
    async def ignore(failure):
        pass

    @shop.app.once(on_failure=shop.api.function(ignore))
    @shop.api.function
    async def on_poll(messages):
        for message in messages:
            await done(shop.db.orders.insert_one({"count": int(message.value())}))

    await done(on_poll([make_message(value) for value in (b"1", b"2", b"3", b"many")]))
    assert await done(shop.db.orders.count_documents({})) == 3
    assert_only_reruns(found(), 2)


async def test_a_nested_handler_that_only_reads_is_not_checked(shop, found):
    @shop.once()
    async def reward(key):
        return await done(shop.db.members.count_documents({}))

    @shop.once()
    async def place(key):
        await done(shop.db.orders.insert_one({"points": await done(reward(key))}))

    await done(place("k"))
    assert {name for _, name in found().covered} == {"place"}


async def test_a_timer_is_rerun_and_takes_effect_once(shop, found):
    runs = []

    @shop.app.timer
    @shop.api.function
    async def expire(items):
        items.append(2)
        runs.append(items)
        await done(shop.db.expired.insert_one({}))

    await committing(shop)(expire.after, 60, [1])
    await done(drain(shop.app, advance=60))
    assert (runs, await done(shop.db.expired.count_documents({}))) == ([[1, 2], [1, 2]], 1)
    assert (shop.app.name, "timer:expire") in found().covered
