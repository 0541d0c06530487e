"""`best_effort_on_commit` in each mode of `@app.topic`, on the mock as on a server."""

import pytest

import saferetry
from saferetry import best_effort_on_commit
from saferetry._base.steps import current_caller
from saferetry.errors import TransactionUsageError
from saferetry.testing import feed_async, make_message
from tests.support.driving import done
from tests.support.service import async_only, sync_only, whole_batches

__all__ = ["whole_batches"]

UNKEYED = {
    "single": {},
    "shared": {"max_batch_size": 10},
    "buffered": {"max_batch_size": 10, "buffer_writes": True},
    "list": {"batch": True},
}
KEYED = {
    f"keyed {name}": {**options, "key": lambda message: message.value().decode(), "same": ()}
    for name, options in UNKEYED.items()
}
MODES = UNKEYED | KEYED

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("whole_batches")]
each_mode = pytest.mark.parametrize("mode", MODES)


def subscribe(shop, mode, work, **options):
    """Add a handler that stores each value, and then passes it to a coroutine function."""

    async def handle(delivery):
        for message in delivery if isinstance(delivery, list) else [delivery]:
            await done(shop.db.usage.insert_one({"value": message.value()}))
            await work(message.value())

    return shop.app.topic("usage", **MODES[mode], **options)(shop.api.function(handle))


async def stored(shop):
    return [each["value"] for each in await done(shop.db.usage.find().to_list())]


@each_mode
async def test_callbacks_run_in_order_where_the_handler_ran_once_it_has_committed(shop, mode):
    seen = []

    async def note(value, caller):
        with saferetry.outside_transaction():  # so that it sees only what is committed
            seen.append((value, value in await stored(shop), caller == current_caller()))

    async def work(value):
        best_effort_on_commit(shop.api.function(note), value, current_caller())

    subscribe(shop, mode, work)
    await feed_async(shop.app, "usage", b"a", b"b", b"c")
    assert seen == [(value, True, True) for value in (b"a", b"b", b"c")]


@each_mode
async def test_the_count_equals_what_is_stored_despite_reruns_and_dead_letters(shop, mode):
    counted = []
    errors = {b"flaky": [ConnectionError(), ConnectionError()]}

    async def work(value):
        best_effort_on_commit(counted.append, value)
        if value == b"bad":
            raise ValueError
        if errors.get(value):
            raise errors[value].pop()

    subscribe(shop, mode, work, retry_on=ConnectionError, dead_letters="usage.dead")
    letters = await feed_async(shop.app, "usage", b"a", b"b", b"bad", b"c", b"flaky", b"d")
    assert len(letters) == 1
    assert counted == await stored(shop) == [b"a", b"b", b"c", b"flaky", b"d"]


@each_mode
async def test_on_failure_runs_its_own_callbacks(shop, mode):
    counted = []

    async def set_aside(_failure):
        best_effort_on_commit(counted.append, b"set aside")

    async def work(value):
        best_effort_on_commit(counted.append, value)
        if value == b"bad":
            raise ValueError

    subscribe(shop, mode, work, on_failure=shop.api.function(set_aside))
    await feed_async(shop.app, "usage", b"a", b"bad", b"c")
    assert counted == [b"a", b"set aside", b"c"]


@each_mode
async def test_a_nested_call_that_fails_drops_only_its_own(shop, mode):
    counted = []

    @shop.once()
    async def bill(key):
        await done(shop.db.bills.insert_one({"_id": key}))
        best_effort_on_commit(counted.append, "billed")
        raise LookupError

    async def work(value):
        with pytest.raises(LookupError):
            await done(bill(value.decode()))
        best_effort_on_commit(counted.append, value)

    subscribe(shop, mode, work)
    await feed_async(shop.app, "usage", b"a", b"b")
    assert counted == [b"a", b"b"]


@each_mode
async def test_a_callbacks_exception_fails_no_message(shop, mode, caplog):
    counted = []

    async def work(value):
        best_effort_on_commit({}.pop, value)
        best_effort_on_commit(counted.append, value)

    subscribe(shop, mode, work, dead_letters="usage.dead")
    assert await feed_async(shop.app, "usage", b"ada@example.com", b"b") == []
    assert counted == await stored(shop) == [b"ada@example.com", b"b"]
    assert caplog.text.count("its callback dict.pop failed with KeyError") == 2
    assert "ada@" not in caplog.text


@each_mode
async def test_a_message_that_touches_no_data_runs_its_callback(shop, mode):
    counted = []

    async def ignore(delivery):
        best_effort_on_commit(counted.extend, delivery if "list" in mode else [delivery])

    shop.app.topic("usage", **MODES[mode])(shop.api.function(ignore))
    await feed_async(shop.app, "usage", b"a", b"b")
    assert [message.value() for message in counted] == [b"a", b"b"]


@pytest.mark.parametrize("mode", KEYED)
async def test_a_producers_duplicate_runs_no_callback(shop, mode):
    counted = []

    async def work(value):
        best_effort_on_commit(counted.append, value)

    subscribe(shop, mode, work)
    await feed_async(shop.app, "usage", b"a", b"a", b"b")
    await feed_async(shop.app, "usage", make_message(b"b", partition=1), b"c")
    assert counted == [b"a", b"b", b"c"]


@pytest.mark.parametrize("mode", ["shared", "keyed shared"])
async def test_a_message_that_is_undone_alone_drops_only_its_own(shop, mode):
    runs, counted = [], []

    async def work(value):
        runs.append(value)
        best_effort_on_commit(counted.append, (value, runs.count(value)))
        if runs == [b"a", b"b", b"shy"]:  # it succeeds by itself
            raise LookupError

    subscribe(shop, mode, work, dead_letters="usage.dead")
    await feed_async(shop.app, "usage", b"a", b"b", b"shy", b"c")
    assert counted == [(b"a", 1), (b"b", 1), (b"shy", 2), (b"c", 1)]


@pytest.mark.parametrize("mode", UNKEYED)
async def test_a_direct_call_runs_no_callback_for_a_redelivery(shop, mode):
    counted = []

    async def work(value):
        best_effort_on_commit(counted.append, value)

    handle = subscribe(shop, mode, work)
    message = make_message(b"a")
    for _ in range(2):
        await done(handle([message] if mode == "list" else message))
    assert counted == [b"a"]


@sync_only
@each_mode
async def test_an_async_callback_fails_a_plain_handlers_message(shop, mode):
    async def work(value):
        best_effort_on_commit(work, value)

    subscribe(shop, mode, work, dead_letters="usage.dead")
    (letter,) = await feed_async(shop.app, "usage", b"a")
    assert isinstance(letter.exception, TypeError)


@async_only
@pytest.mark.server
async def test_a_buffered_batch_that_runs_again_counts_once(on_server):
    """An async handler that reads a held write's result makes its batch start over."""
    counted = []

    async def work(value):
        on_server.attempts += 1
        best_effort_on_commit(counted.append, value)
        result = await on_server.db.totals.update_one({}, {"$inc": {"n": 1}}, upsert=True)
        assert result.matched_count in (0, 1)

    subscribe(on_server, "buffered", work)
    await feed_async(on_server.app, "usage", b"a", b"b", b"c")
    assert on_server.attempts > 3
    assert counted == [b"a", b"b", b"c"]


async def test_a_topic_without_transactions_is_refused(shop):
    async def work(value):
        best_effort_on_commit(print, value)

    subscribe(shop, "single", work, transaction=False, dead_letters="usage.dead")
    with pytest.raises(TransactionUsageError, match="not transaction=False"):
        await feed_async(shop.app, "usage", b"a")
