"""A relay that stands by polls early for its own process's first message, and only for that."""

import pytest

from saferetry._outbox.relay import loop
from saferetry._outbox.relay.lease import Lease
from saferetry._outbox.store import OutboxStore
from tests.cli.project import NO_KAFKA
from tests.outbox.running import committing, running
from tests.support.service import sync_only

pytestmark = sync_only


class Standby:
    """Makes a relay's regular poll come never, and lets another relay hold the lease.

    Attributes:
        polls: The topics that each poll has found.
        waits: How many pauses the relay has begun since its latest poll.
        is_in_full_pause: Whether nothing but a stop can end the latest one.
        hides_messages: Whether each poll finds nothing.
    """

    def __init__(self, monkeypatch):
        self.polls = []
        self.waits = 0
        self.is_in_full_pause = False
        self.hides_messages = False
        topics, start = OutboxStore.topics, loop.Relay.__init__

        def poll(store, session=None):
            found = [] if self.hides_messages else (yield from topics(store, session))
            if session is not None:  # the shutdown's lookup has none
                self.waits = 0
                self.polls.append(found)
            return found

        def lose_election(_lease, _session):
            yield from ()

        def count_waits(relay, store, config, run_steps, stopping):
            wait = stopping.wait

            def counted(seconds):
                self.waits += seconds > 0
                self.is_in_full_pause = seconds > 1
                return wait(seconds)

            stopping.wait = counted
            start(relay, store, config, run_steps, stopping)

        monkeypatch.setattr(loop, "_STANDBY_POLL_INTERVAL", 3600)
        monkeypatch.setattr(loop, "_EARLY_POLL_INTERVAL", 0.01)
        monkeypatch.setattr(OutboxStore, "topics", poll)
        monkeypatch.setattr(Lease, "acquire", lose_election)
        monkeypatch.setattr(loop.Relay, "__init__", count_waits)


@pytest.fixture
def standby(monkeypatch):
    return Standby(monkeypatch)


async def test_the_first_message_ends_the_pause_and_later_ones_do_not(service, standby):
    commit = committing(service)
    async with running(service, NO_KAFKA) as until:
        await until(lambda: standby.polls)
        standby.polls.clear()
        await commit(service.app.publish, "events", "first")
        await until(lambda: standby.is_in_full_pause)
        standby.hides_messages = True  # so that the shutdown waits for nothing
    # Only a commit that outlasts all early polls leaves the message to the regular one.
    assert standby.polls[-1] == ["events"] or len(standby.polls) == loop._EARLY_POLLS
    assert standby.polls.count(["events"]) <= 1


async def test_a_commit_that_does_not_show_causes_only_a_few_polls(service, standby):
    standby.hides_messages = True
    async with running(service, NO_KAFKA) as until:
        await until(lambda: standby.polls)
        await committing(service)(service.app.publish, "events", "first")
        await until(lambda: standby.is_in_full_pause)
    assert len(standby.polls) == 1 + loop._EARLY_POLLS


async def test_neither_a_timer_nor_a_message_from_before_the_start_causes_a_poll(service, standby):
    @service.app.timer
    def remind(): ...

    standby.hides_messages = True
    commit = committing(service)
    await commit(service.app.publish, "events", "earlier")
    async with running(service, NO_KAFKA) as until:
        await until(lambda: standby.polls)
        await commit(remind.after, 3600)
        waits = standby.waits
        await until(lambda: standby.waits > waits + 2 or len(standby.polls) > 1)
    assert len(standby.polls) == 1
