"""A key keeps one timer across a failover that rolls back its index, a move or a cancellation."""

import pytest

from saferetry._base.steps import run, run_async
from saferetry._worker.outbox.calls.queue import CallQueue
from saferetry._worker.outbox.slots import SLOT_INDEX
from saferetry._worker.registry import registry_of
from tests.suites.rollback.site import with_lagging_outbox
from tests.support.driving import done

pytestmark = [pytest.mark.slow, with_lagging_outbox]

HOUR = 3_600


class Reminders:
    """A process with a timer for each order, which inserts its text into `orders`."""

    def __init__(self, site):
        self.site = site
        self.app = app = site.app()
        self.outbox = site.db.saferetry_outbox
        self.runs = 0
        orders = app.client[site.name].orders

        @app.timer(key="order")
        @site.api.function
        async def remind(order, text):
            self.runs += 1
            await done(orders.insert_one({"n": text}))

        @app.once(key="event")
        @site.api.function
        async def change(event, delay):
            await done(orders.find_one())
            await done(remind.cancel("a") if delay is None else remind.after(delay, "a", event))

        self.change = change

    async def claim(self):
        """Claim the timer, and return a function that makes an attempt at it."""
        registry = registry_of(self.app)
        (function,) = registry.functions.values()
        runner = run_async if self.site.api.is_async else run
        timer = await done(runner(CallQueue(registry.outbox, [function]).claim([function.name])))
        return lambda: done(runner(function.call(timer, self.app.client)))

    @property
    def waiting(self):
        return [timer["args"][1] for timer in self.outbox.find({"slot": {"$exists": True}})]

    @property
    def fired(self):
        return list(self.site.values().values())

    def is_creating_index(self):
        """Return whether the primary lists the index, and a command still waits for it."""
        indexes = self.site.servers.admin[self.site.name].saferetry_outbox.index_information()
        command = {"command.createIndexes": "saferetry_outbox", "command.indexes.unique": True}
        return SLOT_INDEX.document["name"] in indexes and self.site.is_running(command)


@pytest.mark.parametrize("state", ["is building", "is built", "was built by another"])
async def test_the_index_is_created_again_if_it_is_rolled_back(site, state):
    reminders = Reminders(site)
    await site.prepare(reminders.app)
    site.db.create_collection("saferetry_outbox")
    if state == "is building":  # only an empty collection gets an index without the other members
        reminders.outbox.insert_one({"app": "another"})
    site.servers.lag()
    if state == "was built by another":
        site.servers.admin[site.name].command(
            "createIndexes",
            "saferetry_outbox",
            indexes=[SLOT_INDEX.document],
            writeConcern={"w": 1},
        )
    # A handler that does not wait for the index gets as far as its commit.
    with site.rollback_when(lambda: reminders.is_creating_index() or site.is_awaiting_majority()):
        await done(reminders.change("first", HOUR))
    assert SLOT_INDEX.document["name"] in reminders.outbox.index_information()
    assert reminders.waiting == ["first"]


@pytest.mark.parametrize("delay", [HOUR, None], ids=["move", "cancel"])
async def test_a_change_whose_commit_is_rolled_back_still_stops_the_old_timer(site, delay):
    reminders = Reminders(site)
    await done(reminders.change("old", 0))
    attempt = await reminders.claim()
    site.servers.lag()
    with site.rollback_when(site.is_awaiting_majority):
        await done(reminders.change("new", delay))
    assert await attempt() is False
    assert (reminders.fired, reminders.waiting) == ([], ["new"] if delay else [])


async def test_a_timer_fires_if_its_removal_is_rolled_back(site):
    reminders = Reminders(site)
    await done(reminders.change("wanted", 0))
    attempt = await reminders.claim()
    site.servers.lag()
    reminders.outbox.delete_many({})  # as a cancellation does whose caller then dies
    with site.rollback_when(lambda: reminders.runs and site.is_awaiting_majority()):
        assert await attempt() is True
    assert (reminders.fired, reminders.waiting) == (["wanted"], [])
