"""One relay holds an app's lease, and hands its last batch to the next."""

from unittest.mock import Mock

import pytest
from bson import ObjectId

import saferetry
from saferetry._base.steps import run
from saferetry._worker.outbox.relay.keeper import LeaseKeeper
from saferetry._worker.outbox.relay.lease import Batch, Lease, LeaseLostError
from saferetry._worker.outbox.store import OutboxStore
from tests.support import eventually
from tests.support.commands import CommandLog

BATCH = Batch(["orders", "mails"], 2**62 - 1, [ObjectId()])


@pytest.fixture
def session(mongod):
    with saferetry.MongoClient(mongod.uri) as client, client.start_session() as session:
        yield session


@pytest.fixture
def store(session, database_name):
    return OutboxStore("shop", session.client, database_name)


def test_a_held_lease_is_available_only_to_its_holder(store, session, monkeypatch):
    monkeypatch.setattr("saferetry._worker.outbox.relay.lease._DURATION_MS", 3_600_000)
    holder = Lease(store)
    handover = run(holder.acquire(session))
    assert run(Lease(store).acquire(session)) is None
    assert run(holder.acquire(session)) == handover
    run(holder.release())
    assert run(Lease(store).acquire(session)) == handover


def test_a_replaced_relay_cannot_change_the_batch_in_doubt(store, session, monkeypatch):
    monkeypatch.setattr("saferetry._worker.outbox.relay.lease._DURATION_MS", 0)
    zombie = Lease(store)
    run(zombie.acquire(session))
    run(zombie.record(BATCH))
    assert run(Lease(store).acquire(session)).batch == BATCH
    for change in (zombie.record(Batch(["orders"], 7, [])), zombie.forget_batch()):
        with pytest.raises(LeaseLostError):
            run(change)
    assert run(Lease(store).acquire(session)).batch == BATCH


class SlowReplies(CommandLog):
    """Makes each attempt to acquire the lease take some seconds on the driven clock."""

    def __init__(self, clock, seconds):
        super().__init__()
        self.seconds = seconds
        self._clock = clock

    def succeeded(self, event):
        if event.command_name == "findAndModify":
            self._clock.advance(self.seconds)


def test_a_standby_waits_longer_only_while_mongodb_is_slow(
    mongod, store, session, driven_clock, monkeypatch
):
    monkeypatch.setattr("saferetry._worker.outbox.relay.lease._DURATION_MS", 3_600_000)
    holder = Lease(store)
    run(holder.acquire(session))
    replies = SlowReplies(driven_clock, 3_600)
    with (
        saferetry.MongoClient(mongod.uri, event_listeners=[replies]) as client,
        client.start_session() as own_session,
    ):
        standby = Lease(OutboxStore(store.app, client, store.database))
        assert run(standby.acquire(own_session)) is None
        monkeypatch.setattr("saferetry._worker.outbox.relay.lease._DURATION_MS", 0)
        run(holder.renew())
        replies.seconds = 0
        assert run(standby.acquire(own_session)) is None
        assert run(standby.acquire(own_session)) is not None


def test_a_relay_that_is_not_waiting_for_mongodb_gets_no_extension(
    store, driven_clock, monkeypatch
):
    monkeypatch.setattr("saferetry._worker.outbox.relay.keeper._INTERVAL", 0.001)
    runs = []
    with LeaseKeeper(Lease(store), runs.append) as keeper:
        keeper.run("a quick operation")
        driven_clock.advance(60)
        read_clock = Mock(return_value=driven_clock.now)
        monkeypatch.setattr("saferetry._base.clock.monotonic", read_clock)
        eventually(lambda: read_clock.call_count > 3 or len(runs) > 1)
    assert runs == ["a quick operation"]
