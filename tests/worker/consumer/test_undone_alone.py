"""With `max_batch_size`, a message that raises is undone alone, and the earlier ones commit."""

import asyncio
import json
from collections import Counter
from contextvars import Context
from functools import partial

import pytest
from pymongo.errors import AutoReconnect

import saferetry
from saferetry._client.driver.binding import current_transaction
from saferetry._worker.consumer.admin.seek import positions, set_offsets
from saferetry.testing import feed_async
from tests.support.clock import shorten_backoff
from tests.support.driving import done
from tests.support.handlers import HandlerError
from tests.support.service import async_only, replay_disabled, whole_batches
from tests.worker.runtime.telemetry import finished_spans

__all__ = ["finished_spans", "replay_disabled", "whole_batches"]

pytestmark = pytest.mark.usefixtures("whole_batches")


def on_orders(service, **options):
    """Register a coroutine function as a sync or async handler that gets each order's number."""

    def decorate(work):
        async def handle(message):
            await work(message.value())

        options.setdefault("value", json.loads)
        topic = service.app.topic("orders", max_batch_size=100, dead_letters="dead", **options)
        return topic(service.api.function(handle))

    return decorate


async def failed_among(service, count):
    """Feed the orders from 0 to `count`, and return the numbers of those that have failed."""
    letters = await feed_async(service.app, "orders", *(b"%d" % n for n in range(count)))
    return [int(letter.message.value()) for letter in letters]


def stored(service, collection="c"):
    return sorted(service.stored(collection=collection))


@pytest.mark.both_runners
@pytest.mark.parametrize("bad", [[0], [4], [9], [3, 4, 8]], ids=str)
async def test_healthy_messages_run_once_and_failing_ones_leave_nothing(service, bad):
    runs = Counter()

    @on_orders(service)
    async def handle(number):
        runs[number] += 1
        await service.insert(number)
        await done(service.db.totals.update_one({"_id": 1}, {"$inc": {"n": 1}}, upsert=True))
        if number in bad:
            raise HandlerError

    healthy = [number for number in range(10) if number not in bad]
    assert await failed_among(service, 10) == bad
    assert (stored(service), service.stored("n", "totals")) == (healthy, [len(healthy)])
    assert {runs[number] for number in healthy} == {1}
    assert max(runs.values()) == 2


@pytest.mark.parametrize(("limit", "expected"), [(1, 2), (2, 2), (3, 3)])
@pytest.mark.parametrize("bad", [0, 2])
async def test_run_in_a_batch_is_the_first_attempt_but_never_the_last(
    service, bad, limit, expected
):
    runs = Counter()

    @on_orders(service, retry_on=HandlerError, max_attempts=limit)
    async def handle(number):
        runs[number] += 1
        await service.insert(number)
        if number == bad:
            raise HandlerError

    assert await failed_among(service, 4) == [bad]
    assert runs == {**dict.fromkeys(range(4), 1), bad: expected}


async def test_no_row_is_lost_behind_a_set_of_seen_ids(service):
    seen = set()

    @on_orders(service)
    async def handle(number):
        if number == 5:
            raise HandlerError
        if number not in seen:
            seen.add(number)
            await service.insert(number)

    assert await failed_among(service, 8) == [5]
    assert stored(service) == [0, 1, 2, 3, 4, 6, 7]


async def test_write_that_the_server_rejects_is_undone_alone_too(service):
    runs = Counter()
    service.plain_db.c.insert_one({"_id": 2})

    @on_orders(service)
    async def handle(number):
        runs[number] += 1
        await service.insert(number, "audit")
        await service.insert(number)

    assert await failed_among(service, 4) == [2]
    assert (stored(service, "audit"), runs) == ([0, 1, 3], {0: 1, 1: 1, 2: 2, 3: 1})


async def test_undone_message_leaves_no_nested_record_and_publishes_nothing(service):
    failures = [HandlerError]

    @service.once("number")
    async def charge(number):
        await service.insert(number)

    @on_orders(service)
    async def handle(number):
        await done(charge(number))
        service.app.publish("receipts", b"%d" % number)
        if number == 1 and failures:
            raise failures.pop()

    assert await failed_among(service, 3) == []
    assert (stored(service), service.runs) == ([0, 1, 2], 4)
    assert service.plain_db.saferetry_outbox.count_documents({}) == 3


@pytest.mark.parametrize("way", ["outside the transaction", "through a service"])
async def test_message_that_misses_its_predecessors_row_is_not_blamed(service, way):
    runs = Counter()

    async def find(number):
        if way == "through a service":
            return Context().run(service.plain_db.c.find_one, number)
        with saferetry.outside_transaction():
            return await done(service.db.c.find_one(number))

    @on_orders(service, retry_on=HandlerError, max_attempts=1)
    async def handle(number):
        runs[number] += 1
        if number and await find(number - 1) is None:
            raise HandlerError
        await service.insert(number)

    assert await failed_among(service, 6) == []
    assert stored(service) == list(range(6))
    assert max(runs.values()) == 2


async def test_only_the_spans_of_the_failing_message_fail(service, finished_spans):
    @on_orders(service)
    async def handle(number):
        await service.insert(number)
        if number == 2:
            raise HandlerError

    await failed_among(service, 4)
    statuses = sorted(
        (span.attributes["messaging.kafka.offset"], span.status.is_ok) for span in finished_spans()
    )
    assert statuses == [(0, True), (1, True), (2, False), (2, False), (3, True)]


async def test_decoding_does_not_multiply_with_the_failures(service):
    decoded = []

    def decode(payload):
        decoded.append(payload)
        return json.loads(payload)

    @on_orders(service, value=decode)
    async def handle(number):
        if number % 10 == 5:
            raise HandlerError

    assert await failed_among(service, 100) == list(range(5, 100, 10))
    # Whole batches after each failure would decode over 500.
    assert len(decoded) < 300


async def test_undecodable_message_runs_no_handler_again(service):
    runs = Counter()

    @on_orders(service)
    async def handle(number):
        runs[number] += 1
        await service.insert(number)

    (letter,) = await feed_async(service.app, "orders", b"0", b"1", b"{", b"3")
    assert (letter.message.offset(), runs) == (2, {0: 1, 1: 1, 3: 1})


async def test_outage_rolls_the_whole_batch_back_and_uses_up_no_attempt(service):
    errors = [HandlerError, AutoReconnect]
    runs = []

    @on_orders(service, retry_on=HandlerError, max_attempts=2)
    async def handle(number):
        runs.append(number)
        await service.insert(number)
        if number == 1 and errors:
            raise errors.pop()

    assert await failed_among(service, 2) == []
    assert (stored(service), runs) == ([0, 1], [0, 1, 0, 1, 1])


@pytest.mark.usefixtures("replay_disabled")
async def test_batch_that_is_too_large_to_replay_runs_again_without_the_message(service):
    runs = []

    @on_orders(service, retry_on=HandlerError, max_attempts=2)
    async def handle(number):
        runs.append(number)
        await service.insert(number)
        if number == 2:
            raise HandlerError

    assert await failed_among(service, 4) == [2]
    assert (stored(service), runs) == ([0, 1, 3], [0, 1, 2, 0, 1, 2, 3])


async def test_earlier_messages_run_again_if_what_they_have_read_has_changed(service):
    service.plain_db.prices.insert_one({"_id": "book", "cents": 100})
    raise_price = partial(service.plain_db.prices.update_one, {}, {"$set": {"cents": 200}})

    @on_orders(service)
    async def handle(number):
        price = await done(service.db.prices.find_one())
        await service.insert(number, cents=price["cents"])
        if number == 2:
            Context().run(raise_price)
            raise HandlerError

    assert await failed_among(service, 4) == [2]
    assert (stored(service), service.stored("cents")) == ([0, 1, 3], [200] * 3)


@pytest.mark.parametrize("is_commit_confirmed", [True, False])
async def test_lost_commit_replies_repeat_nothing(service, monkeypatch, is_commit_confirmed):
    shorten_backoff(monkeypatch, 0.0)
    runs = Counter()

    @on_orders(service, retry_on=HandlerError, max_attempts=2)
    async def handle(number):
        runs[number] += 1
        await service.insert(number)
        if number != 2:
            return
        if runs[number] == 1 and is_commit_confirmed:
            service.proxy.arm(command="commitTransaction", times=3)
        elif runs[number] == 1:  # only the stored offset tells that it has happened
            give_up = current_transaction.get().budget.cancel
            service.proxy.arm(command="commitTransaction", times=2, on_hit=give_up)
        raise HandlerError

    assert await failed_among(service, 3) == [2]
    assert (stored(service), runs) == ([0, 1], {0: 1, 1: 1, 2: 2})
    assert service.proxy.hits


@async_only
async def test_task_of_an_undone_message_cannot_write(service):
    tasks = []

    @on_orders(service)
    async def handle(number):
        if number == 1:
            tasks.append(asyncio.create_task(service.insert(number)))
            raise HandlerError
        await service.insert(number)

    assert await failed_among(service, 2) == [1]
    await asyncio.gather(*tasks, return_exceptions=True)
    assert (stored(service), len(tasks)) == ([0], 2)


class Worker:
    """An app whose handler fails for the message "bad", and calls `before_failing` first."""

    def __init__(self, shop, runs, before_failing=lambda: None):
        self.app = shop.app()
        effects = self.app.client[shop.db.name].effects
        limits = {"retry_on": HandlerError, "max_attempts": 2}

        @self.app.topic(shop.name, max_batch_size=100, dead_letters=shop.dead, **limits)
        def handle(message):
            value = message.value().decode()
            runs.append(value)
            effects.insert_one({"value": value})
            if value == "bad":
                before_failing()
                raise HandlerError


@pytest.mark.slow
def test_next_owner_of_the_partition_starts_at_the_undone_message(shop):
    shop.produce(["a", "b", "bad", "c"])
    runs = []
    first = Worker(shop, runs, lambda: first.app.stop())  # noqa: PLW0108 - not assigned yet
    shop.run(first.app)
    assert (runs, shop.effects, shop.stored_offsets) == (["a", "b", "bad"], ["a", "b"], {0: 2})

    shop.consume(Worker(shop, runs).app)
    assert (runs[3:], shop.effects) == (["bad", "bad", "c"], ["a", "b", "c"])
    assert [letter.value() for letter in shop.dead_letters(1)] == [b"bad"]


@pytest.mark.slow
def test_seek_backwards_during_the_batch_discards_it_and_its_count(shop):
    runs = []
    seeks = [0]

    def seek():
        if seeks:
            settings = {"bootstrap.servers": shop.kafka.address}
            client = worker.app.client
            (position,) = positions(client, shop.db.name, shop.name, shop.name, settings)
            set_offsets({position: seeks.pop()}, shop.name, settings)

    worker = Worker(shop, runs, lambda: Context().run(seek))
    shop.produce(["a"])
    shop.consume(worker.app)
    shop.produce(["b", "bad", "c"])
    shop.consume(worker.app)
    assert runs == ["a", "b", "bad", "a", "b", "bad", "bad", "c"]
    assert shop.effects == ["a", "a", "b", "c"]
