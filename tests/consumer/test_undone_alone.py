"""With `max_batch_size`, a message that raises is undone alone, and the earlier ones commit."""

import json
from collections import Counter

import pytest

from saferetry.testing import feed_async
from tests.support.driving import done
from tests.support.handlers import HandlerError
from tests.support.service import whole_batches

__all__ = ["whole_batches"]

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
