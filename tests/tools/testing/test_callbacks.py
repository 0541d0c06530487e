"""`best_effort_on_commit` in `@app.once`, on the mock as on a server."""

import asyncio
import functools
import threading
from contextvars import copy_context

import pytest

import saferetry
from saferetry import best_effort_on_commit
from saferetry._base.steps import current_caller
from saferetry.errors import TransactionUsageError
from saferetry.testing import deliver_twice, drain, make_message
from tests.support import PATIENCE
from tests.support.clock import stopped_clock
from tests.support.driving import done
from tests.support.service import async_only, sync_only


async def insert(shop, _id, **options):
    await done(shop.db.orders.insert_one({"_id": _id}, **options))


async def stored(shop):
    return sorted([each["_id"] for each in await done(shop.db.orders.find().to_list())])


async def test_callbacks_run_in_order_in_the_handlers_thread_or_task_after_the_commit(shop):
    seen = []

    async def note(name, *, function):
        with saferetry.outside_transaction():  # so that it sees only what is committed
            seen.append((name, function, current_caller(), await stored(shop)))

    @shop.once()
    async def place(key):
        for name in ("first", "second"):
            best_effort_on_commit(shop.api.function(note), name, function="a user's keyword")
        await insert(shop, key)
        assert seen == []
        return "placed"

    for _ in range(2):
        assert await done(place("order-7")) == "placed"
        assert seen == [
            (name, "a user's keyword", current_caller(), ["order-7"])
            for name in ("first", "second")
        ]


async def test_only_the_attempt_that_commits_runs_its_callbacks(shop):
    counted = []

    @shop.once(retry_on=ConnectionError)
    async def place(key):
        shop.attempts += 1
        await insert(shop, key)
        best_effort_on_commit(counted.append, shop.attempts)
        if shop.attempts < 3:
            raise ConnectionError

    with stopped_clock():
        await done(place("order-7"))
    assert counted == [3]


async def test_a_failed_call_drops_its_callbacks_and_on_failure_runs_its_own(shop):
    counted = []

    async def reject(_failure):
        best_effort_on_commit(counted.append, "rejected")

    async def place(key):
        best_effort_on_commit(counted.append, "placed")
        raise ValueError(key)

    with pytest.raises(ValueError, match="order-7"):
        await done(shop.once(name="raising")(place)("order-7"))
    assert counted == []
    await done(shop.once(on_failure=shop.api.function(reject))(place)("order-7"))
    assert counted == ["rejected"]


@pytest.mark.parametrize("writes", [True, False])
async def test_a_nested_call_that_fails_drops_only_its_own(shop, writes):
    counted = []

    @shop.once()
    async def reserve(key):
        best_effort_on_commit(counted.append, key)
        if writes:
            await insert(shop, key)
        if key == "sold out":
            raise LookupError

    @shop.once()
    async def place(key):
        best_effort_on_commit(counted.append, "before")
        await done(reserve("book"))
        with pytest.raises(LookupError):
            await done(reserve("sold out"))
        best_effort_on_commit(counted.append, key)
        assert counted == []

    await done(place("order-7"))
    assert counted == ["before", "book", "order-7"]


async def test_a_nested_calls_callbacks_are_dropped_with_its_caller(shop):
    counted = []

    @shop.once()
    async def reserve(key):
        await insert(shop, key)
        best_effort_on_commit(counted.append, key)

    @shop.once()
    async def place(key):
        await done(reserve("book"))
        raise ValueError(key)

    with pytest.raises(ValueError, match="order-7"):
        await done(place("order-7"))
    assert counted == []


async def test_an_inner_transaction_that_is_aborted_drops_only_its_own(shop):
    counted = []

    @shop.once()
    async def place(key):
        session = shop.client.start_session()
        for end in ("abort", "commit"):
            await done(session.start_transaction())
            await insert(shop, end, session=session)
            best_effort_on_commit(counted.append, end)
            await done(getattr(session, f"{end}_transaction")())
        await done(session.end_session())
        best_effort_on_commit(counted.append, key)

    await done(place("order-7"))
    assert (counted, await stored(shop)) == (["commit", "order-7"], ["commit"])


async def test_a_handler_outside_the_transaction_runs_its_callbacks_at_its_own_commit(shop):
    counted = []

    @shop.once()
    async def audit(key):
        await insert(shop, "audited")
        best_effort_on_commit(counted.append, key)

    @shop.once()
    async def place(key):
        with saferetry.outside_transaction():
            await done(audit(key))
        raise ValueError(key)

    with pytest.raises(ValueError, match="order-7"):
        await done(place("order-7"))
    assert counted == ["order-7"]


@pytest.mark.parametrize("reads", [True, False])
async def test_a_call_that_records_no_key_runs_its_callback_at_each_repeat(shop, reads):
    counted = []

    @shop.once()
    async def look(key):
        if reads:
            await stored(shop)
        best_effort_on_commit(counted.append, key)

    for _ in range(2):
        await done(look("order-7"))
    assert counted == ["order-7"] * 2
    assert await done(shop.db.saferetry_records.count_documents({})) == 0


async def test_an_exception_is_logged_without_its_text_and_stops_nothing(shop, caplog):
    counted = []

    async def warm_cache(customer):
        raise KeyError(customer)

    @shop.once()
    async def place(key):
        await insert(shop, key)
        best_effort_on_commit(shop.api.function(warm_cache), "ada@" + "example.com")
        best_effort_on_commit(counted.append, key)
        return "placed"

    assert await done(place("order-7")) == "placed"
    assert (counted, await stored(shop)) == (["order-7"], ["order-7"])
    (record,) = caplog.records
    assert record.levelname == "ERROR"
    assert "place has committed, but its callback" in caplog.text
    assert "warm_cache failed with KeyError" in caplog.text
    assert "ada@example" not in caplog.text


async def test_an_interruption_reaches_the_caller_and_the_work_stays_done(shop):
    class Interrupt(BaseException):
        pass

    def interrupt():
        raise Interrupt

    @shop.once()
    async def place(key):
        shop.attempts += 1
        await insert(shop, key)
        best_effort_on_commit(interrupt)

    with pytest.raises(Interrupt):
        await done(place("order-7"))
    await done(place("order-7"))
    assert (shop.attempts, await stored(shop)) == (1, ["order-7"])


@async_only
async def test_an_async_handler_awaits_its_callbacks(shop):
    counted = []

    async def count(name):
        await asyncio.sleep(0)
        counted.append(name)

    @shop.once()
    async def place(key):
        best_effort_on_commit(count, "async")
        best_effort_on_commit(lambda: count("lambda"))
        best_effort_on_commit(counted.append, "plain")

    await place("order-7")
    assert counted == ["async", "lambda", "plain"]


@async_only
async def test_a_task_or_a_future_that_a_callback_returns_is_not_awaited(shop, caplog):
    load = asyncio.get_running_loop().create_future()
    cache = {"order-7": load}
    refreshes = []

    def refresh_in_background():
        refreshes.append(asyncio.create_task(asyncio.Event().wait()))
        return refreshes[-1]

    @shop.once()
    async def place(key):
        await insert(shop, key)
        best_effort_on_commit(cache.pop, key, None)
        best_effort_on_commit(refresh_in_background)

    await asyncio.wait_for(place("order-7"), PATIENCE)
    (refresh,) = refreshes
    assert (cache, load.done(), refresh.done(), caplog.text) == ({}, False, False, "")
    refresh.cancel()


@async_only
async def test_only_the_callers_own_cancellation_ends_the_callbacks(shop, caplog):
    counted = []
    is_waiting = asyncio.Event()

    async def await_cancelled_future():
        future = asyncio.get_running_loop().create_future()
        future.cancel()
        await future

    async def hang():
        is_waiting.set()
        await asyncio.Event().wait()

    @shop.once()
    async def place(key):
        await insert(shop, key)
        best_effort_on_commit(await_cancelled_future)
        best_effort_on_commit(hang)
        best_effort_on_commit(counted.append, key)

    call = asyncio.ensure_future(place("order-7"))
    await is_waiting.wait()
    call.cancel()
    with pytest.raises(asyncio.CancelledError):
        await call
    assert (counted, await stored(shop)) == ([], ["order-7"])
    assert "await_cancelled_future failed" in caplog.text


@sync_only
async def test_a_plain_handler_refuses_an_async_callback_and_logs_a_hidden_one(shop, caplog):
    counted = []

    async def count():
        counted.append("async")

    @shop.app.once(key="key")
    def place(key):
        with pytest.raises(TypeError, match="only an async handler awaits"):
            best_effort_on_commit(count)
        best_effort_on_commit(lambda: count())  # noqa: PLW0108 - hides the coroutine function
        best_effort_on_commit(counted.append, key)

    place("order-7")
    assert counted == ["order-7"]
    assert "<lambda> failed with TypeError: only an async handler awaits" in caplog.text


async def test_a_handler_or_an_after_commit_function_is_refused(shop):
    async def work(key):
        pass

    async def on_message(message):
        pass

    async def method(self, key):
        pass

    handler = shop.once()(work)
    billing = type("Billing", (), {"charge": shop.once()(method)})()
    unsuitable = [
        handler,
        billing.charge,
        functools.partial(handler, "order-7"),
        functools.wraps(handler)(lambda key: handler(key)),  # noqa: PLW0108 - a decorator
        shop.app.topic("orders")(shop.api.function(on_message)),
        shop.app.after_commit(shop.api.function(work)),
    ]

    @shop.once()
    async def place(key):
        for function in unsuitable:
            with pytest.raises(TypeError, match="call it directly"):
                best_effort_on_commit(function, key)
        return "checked"

    assert await done(place("order-7")) == "checked"


async def test_what_would_never_run_is_refused(shop):
    def generator():
        yield

    @shop.once()
    async def place(key):
        with pytest.raises(TypeError, match=r"not NoneType: write .* without calling"):
            best_effort_on_commit([].append(key))
        with pytest.raises(TypeError, match="without `yield`"):
            best_effort_on_commit(generator)
        return "checked"

    assert await done(place("order-7")) == "checked"


async def test_it_needs_a_handlers_transaction(shop):
    refusals = []

    def expect_refusal(place):
        with pytest.raises(TransactionUsageError, match="needs a handler's transaction"):
            best_effort_on_commit(print)
        refusals.append(place)

    @shop.app.after_commit
    def notify():
        expect_refusal("after-commit function")

    @shop.once()
    async def place(key):
        with saferetry.outside_transaction():
            expect_refusal("outside_transaction")
        thread = threading.Thread(target=expect_refusal, args=["thread without its context"])
        thread.start()
        thread.join()
        best_effort_on_commit(expect_refusal, "callback")
        notify()

    expect_refusal("module")
    await done(place("order-7"))
    await done(drain(shop.app))
    assert len(refusals) == 5


async def test_a_thread_with_the_handlers_context_adds_callbacks_until_the_handler_ends(shop):
    counted, contexts = [], []

    @shop.once()
    async def place(key):
        contexts.append(copy_context())
        arguments = (best_effort_on_commit, counted.append, key)
        thread = threading.Thread(target=contexts[0].run, args=arguments)
        thread.start()
        thread.join()

    await done(place("order-7"))
    with pytest.raises(TransactionUsageError, match="has ended"):
        contexts[0].run(best_effort_on_commit, counted.append, "late")
    assert counted == ["order-7"]


async def test_a_polled_batch_counts_each_message_once(shop):
    counted = []

    async def set_aside(_failure):
        best_effort_on_commit(counted.append, b"set aside")

    @shop.app.once(on_failure=shop.api.function(set_aside))
    @shop.api.function
    async def store(messages):
        for message in messages:
            await insert(shop, message.offset())
            best_effort_on_commit(counted.append, message.value())
            if message.value() == b"bad":
                raise ValueError

    values = [b"a", b"b", b"bad", b"c"]
    poll = [make_message(value, offset=offset) for offset, value in enumerate(values)]
    await done(store(poll[:1]))
    await done(store(poll))
    assert counted == [b"a", b"b", b"set aside", b"c"]


async def test_deliver_twice_runs_a_callback_once(in_memory):
    counted = []

    @in_memory.once()
    async def place(key):
        await insert(in_memory, key)
        best_effort_on_commit(counted.append, key)

    await done(deliver_twice(place, "order-7"))
    assert counted == ["order-7"]
