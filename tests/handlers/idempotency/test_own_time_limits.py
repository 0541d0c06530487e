"""The application's own time limit expires in a handler, while it waits for MongoDB."""

import asyncio

import pytest
from pymongo.monitoring import CommandListener

from saferetry.testing import make_message
from tests.support.driving import done
from tests.support.service import async_only


class SoftTimeLimitExceeded(Exception):  # noqa: N818 - Celery's name
    pass


@pytest.fixture
def stall(driven_clock):
    """Return a function that makes the next statement wait so long, and then be interrupted."""
    log = "saferetry._engine.transaction.replay.log.StatementLog.send"

    def arrange(seconds):
        def send(_log, _operation):
            driven_clock.advance(seconds)
            patch.undo()
            raise SoftTimeLimitExceeded

        patch = pytest.MonkeyPatch()
        patch.setattr(log, send)

    return arrange


def handler_of(service, work, key="key"):
    async def reject(failure):
        return "rejected"

    @service.once(key, on_failure=service.api.function(reject))
    async def book(key):
        await work()
        return "booked"

    return book


@pytest.mark.parametrize("is_nested", [False, True])
async def test_a_soft_limit_in_a_stall_is_raised_and_a_repeat_works(service, stall, is_nested):
    stalls = [5]

    async def work():
        if stalls:
            stall(stalls.pop())
        await service.insert(1)

    book = handler_of(service, work)

    @service.once()
    async def order(key):
        return await done(book(key))

    call = order if is_nested else book
    with pytest.raises(SoftTimeLimitExceeded):
        await done(call("k"))
    assert await done(call("k")) == "booked"
    assert service.stored() == [1]


@pytest.mark.parametrize(("own_seconds", "waited"), [(0, 0.05), (6, 5)])
async def test_a_limit_that_was_used_up_elsewhere_is_a_failure(
    service, stall, driven_clock, own_seconds, waited
):
    async def work():
        driven_clock.advance(own_seconds)
        stall(waited)
        await service.insert(1)

    assert await done(handler_of(service, work)("k")) == "rejected"


async def test_a_message_that_is_always_slow_fails(service, stall):
    async def work():
        stall(5)
        await service.insert(1)

    assert await done(handler_of(service, work, key=None)(make_message(1))) == "rejected"


async def test_a_handler_may_turn_the_limit_into_a_failure(service, stall):
    async def work():
        stall(5)
        try:
            await service.insert(1)
        except SoftTimeLimitExceeded:
            raise ValueError("the report is too large") from None

    assert await done(handler_of(service, work)("k")) == "rejected"


class ExpireAtFind(CommandListener):
    """Lets five seconds pass after the handler's query was sent, and its timeout expire."""

    def __init__(self, clock):
        self.clock = clock
        self.timeouts = []

    def started(self, event):
        if event.command.get("find") == "prices" and self.timeouts:
            self.clock.advance(5)
            self.timeouts.pop().reschedule(asyncio.get_running_loop().time() + 0.05)

    def succeeded(self, event):
        pass

    failed = succeeded


@async_only
@pytest.mark.real_time
@pytest.mark.parametrize("tasks", [0, 2])
async def test_an_asyncio_timeout_in_a_stall_is_raised(service, driven_clock, tasks):
    listener = ExpireAtFind(driven_clock)
    client = service.api.client(service.proxy.uri(service.plain_db.name), listener)
    service.app.client = client
    prices = client.get_default_database().prices
    service.plain_db.prices.insert_one({})
    slow = {"$where": "sleep(1000) || true"}

    async def work():
        async with asyncio.timeout(None) as timeout:
            if service.runs == 1:
                listener.timeouts.append(timeout)
                finds = [prices.find_one(slow) for _ in range(tasks or 1)]
                await (asyncio.gather(*finds) if tasks else finds[0])

    book = handler_of(service, work)
    with pytest.raises(TimeoutError):
        await book("k")
    assert await book("k") == "booked"
