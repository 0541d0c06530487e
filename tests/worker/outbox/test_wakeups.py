"""A commit brings the next poll of its own process's relay and call workers forward."""

import datetime as dt

import pytest

from saferetry._worker.outbox.calls import workers
from saferetry._worker.outbox.relay import loop
from saferetry._worker.outbox.relay.lease import Lease
from saferetry._worker.outbox.store import OutboxStore
from saferetry._worker.registry import registry_of
from saferetry._worker.runtime.wakeup import PollPause, Wakeup
from tests.support import eventually
from tests.support.service import sync_only
from tests.tools.cli.project import NO_KAFKA
from tests.worker.outbox.publisher import TIMEOUT, Publisher
from tests.worker.outbox.running import committing, pending, running

NEVER = 3_600  # seconds


@pytest.fixture(autouse=True)
def no_regular_polls(monkeypatch):
    monkeypatch.setattr(workers, "_POLL_INTERVAL", NEVER)
    monkeypatch.setattr(loop, "_ACTIVE_POLL_INTERVAL", NEVER)
    monkeypatch.setattr(loop, "_STANDBY_POLL_INTERVAL", NEVER)


@pytest.fixture
def pauses(monkeypatch):
    """The pauses that the loops have begun."""
    begun = []
    wait = PollPause.wait

    def note(pause, seconds):
        begun.append(pause)
        wait(pause, seconds)

    monkeypatch.setattr(PollPause, "wait", note)
    return begun


@pytest.fixture
def standby_polls(monkeypatch):
    """What each poll of a relay finds. Another relay has the lease, and will send it."""
    polls = []
    topics = OutboxStore.topics

    def poll(store, session=None):
        if session is None:  # the shutdown need not wait
            return []
        polls.append((yield from topics(store, session)))
        return polls[-1]

    def lose_election(_lease, _session):
        yield from ()

    monkeypatch.setattr(OutboxStore, "topics", poll)
    monkeypatch.setattr(Lease, "acquire", lose_election)
    return polls


@pytest.mark.parametrize("kind", ["after_commit", "timer"])
async def test_a_call_that_is_due_needs_no_regular_poll(service, pauses, kind):
    calls = []

    async def note(value):
        calls.append(value)

    function = getattr(service.app, kind)(name="note")(service.api.function(note))
    commit = committing(service)
    async with running(service) as until:
        await until(lambda: pauses)
        await (commit(function.after, 0, "a") if kind == "timer" else commit(function, "a"))
        await until(lambda: calls)
    assert calls == ["a"]


@sync_only
async def test_further_commits_cause_no_further_claims(service, pauses):
    @service.app.after_commit
    def notify(): ...

    commit = committing(service)
    async with running(service, workers=1, shutdown_timeout=0.4) as until:
        await until(lambda: pauses)
        await commit(notify)
        await until(lambda: len(pauses) == 2)
        for _ in range(5):
            await commit(notify)
    assert [call["attempts"] for call in pending(service)] == [0] * 5
    assert len(pauses) == 2


@sync_only
async def test_only_the_commit_of_a_due_item_wakes_its_own_loop(service):
    @service.app.timer(key="order")
    def remind(order): ...

    def publish_and_fail():
        service.app.publish("events", "undone")
        raise ValueError

    store = registry_of(service.app).outbox
    relay, calls = Wakeup(), Wakeup()
    store.message_watchers.wakeups.add(relay)
    store.call_watchers.wakeups.add(calls)
    commit = committing(service)

    with pytest.raises(ValueError):  # noqa: PT011 - the handler's own error
        await commit(publish_and_fail)
    await commit(remind.after, NEVER, "order")
    await commit(remind.cancel, "order")
    assert (relay.wait(0), calls.wait(0)) == (False, False)
    await commit(remind.at, dt.datetime(2020, 1, 1, tzinfo=dt.UTC), "order")
    assert (relay.wait(0), calls.wait(0)) == (False, True)
    await commit(service.app.publish, "events", "committed")
    assert (relay.wait(0), calls.wait(0)) == (True, False)


@sync_only
async def test_a_standby_polls_early_only_for_its_first_message(service, standby_polls):
    commit = committing(service)
    async with running(service, NO_KAFKA) as until:
        await until(lambda: standby_polls)
        await commit(service.app.publish, "events", "first")
        await until(lambda: len(standby_polls) == 2)
        for _ in range(5):
            await commit(service.app.publish, "events", "later")
    assert standby_polls == [[], ["events"]]
    assert not registry_of(service.app).outbox.message_watchers.wakeups


@pytest.mark.apache_kafka
def test_a_leader_begins_one_round_early_and_not_one_for_each_commit(shop, pauses, monkeypatch):
    monkeypatch.setattr("saferetry._worker.outbox.service.OutboxService._drain", lambda *_: None)
    monkeypatch.setattr(loop, "_SETTLE_TIMEOUT", 0)
    publisher, app = Publisher(shop), shop.app()
    publish = app.once(key="value")(lambda value: app.publish(shop.name, value))
    publisher.publish("a")
    with publisher.relay(app):
        eventually(lambda: pauses, TIMEOUT)
        publish("b")
        eventually(lambda: len(pauses) == 2, TIMEOUT)
        for value in "cdefg":
            publish(value)
    assert len(pauses) == 2
    eventually(lambda: publisher.received() == ["a", "b"], TIMEOUT)
