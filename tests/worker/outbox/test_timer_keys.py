"""The last commit decides a key's timer, whatever runs beside it, and at a fixed cost."""

import datetime as dt
import logging
import time
from zoneinfo import ZoneInfo

import pytest

from saferetry import App, MongoClient, outside_transaction
from saferetry._base import clock
from tests.support.driving import done
from tests.support.service import sync_only
from tests.worker.outbox.running import committing, pending, running
from tests.worker.outbox.timers import HOUR, claim, outcomes, server_time, short_pauses

__all__ = ["outcomes", "short_pauses"]


def reminding(service, **options):
    """Return a timer with a key for each order, which stores its text."""

    @service.app.timer(**{"key": "order", **options})
    @service.api.function
    async def remind(order, text=""):
        await done(service.db.c.insert_one({"text": text}))

    return remind


@pytest.fixture
def elsewhere(service, mongod):
    """Return a function that sets or cancels the timer `remind` as another process does."""
    with MongoClient(mongod.uri) as client:
        app = App(service.app.name, client, database=service.plain_db.name)
        remind = app.timer(key="order", name="remind")(lambda order, text="": None)

        @app.once(key=lambda method, args: repr((method, args)))
        def change(method, args):
            getattr(remind, method)(*args)

        def commit(method, *args):
            with outside_transaction():
                change(method, args)

        yield commit


@pytest.mark.both_runners
async def test_a_worker_fires_only_each_keys_latest_timer(service, outcomes):
    remind, commit = reminding(service), committing(service)
    await commit(remind.after, 0, "cancelled", "cancelled")
    await commit(remind.after, HOUR, "moved", "old")
    await commit(remind.cancel, "cancelled")
    await commit(remind.at, dt.datetime.now(dt.UTC), "moved", "new")
    async with running(service) as until:
        await until(lambda: outcomes)
    assert (service.stored("text"), outcomes, pending(service)) == (["new"], ["done"], [])


async def test_a_claimed_timer_does_not_take_its_replacement_for_itself(service):
    remind, commit = reminding(service), committing(service)
    await commit(remind.after, 0, "a", "old")
    _, attempt = await claim(service)
    await commit(remind.after, HOUR, "a", "new")
    assert await attempt() is False
    assert (service.stored(), [each["args"] for each in pending(service)]) == ([], [["a", "new"]])


@sync_only
@pytest.mark.parametrize("change", [("cancel", "a"), ("after", HOUR, "a")], ids=["cancel", "move"])
@pytest.mark.parametrize("fails", [False, True], ids=["returns", "raises"])
async def test_a_running_timer_that_is_withdrawn_is_skipped(
    service, elsewhere, outcomes, change, fails
):
    @service.app.timer(key="order")
    def remind(order, text=""):
        service.db.c.insert_one({"text": text})
        remind.after(0, order, "its successor")
        elsewhere(*change)
        if fails:
            raise LookupError

    await committing(service)(remind.after, 0, "a")
    async with running(service) as until:
        await until(lambda: set(outcomes) - {"again"})
    assert (service.stored(), outcomes[-1]) == ([], "skipped")
    assert [each["args"] for each in pending(service)] == ([["a"]] if "after" in change else [])


async def test_a_timer_whose_commit_has_lost_its_reply_is_done(service, outcomes):
    await committing(service)(reminding(service).after, 0, "a")
    service.proxy.arm(command="commitTransaction", times=2)
    async with running(service) as until:
        await until(lambda: set(outcomes) - {"again"})
    assert (len(service.stored()), outcomes[-1]) == (1, "done")


@sync_only
@pytest.mark.parametrize("cancels", [True, False], ids=["cancel", "move"])
async def test_a_timer_that_is_newer_than_the_snapshot_is_withdrawn_too(
    service, elsewhere, cancels
):
    remind, commit = reminding(service), committing(service)
    await commit(remind.cancel, "a")  # creates the index, which would restart the transaction
    elsewhere("cancel", "a")

    def change():
        service.db.c.insert_one({})
        elsewhere("after", HOUR, "a", "earlier")
        return remind.cancel("a") if cancels else remind.after(HOUR, "a", "last")

    await commit(change)
    assert [each["args"] for each in pending(service)] == ([] if cancels else [["a", "last"]])


@pytest.mark.parametrize("command", ["delete", "insert", "createIndexes", "commitTransaction"])
async def test_a_lost_reply_changes_nothing_about_a_move_or_a_cancellation(service, command):
    remind, commit = reminding(service), committing(service)

    @service.once()
    async def change(key):
        await done(remind.after(HOUR, "a", "new"))
        await done(remind.cancel("b"))
        await done(remind.cancel("never set"))

    for order in "ab":
        await commit(remind.after, HOUR, order, "old")
    service.connect()
    service.proxy.arm(
        b"saferetry_outbox" if "commit" not in command else b"", command=command, times=2
    )
    await done(change("event-1"))
    assert [each["args"] for each in pending(service)] == [["a", "new"]]


@sync_only
async def test_500_moves_take_three_commands_and_read_only_their_timers(service):
    remind, commit = reminding(service), committing(service)
    await commit(lambda: [remind.after(HOUR, order) for order in range(1_500)])

    async def commands_for(change):
        service.log.clear()
        await commit(lambda: [change(order) for order in range(500)])
        return [
            next(iter(each))
            for each in service.log.commands()
            if "saferetry_outbox" in each.values()
        ]

    service.plain_db.command("profile", 2)
    moves = await commands_for(lambda order: remind.after(HOUR, order))
    service.plain_db.command("profile", 0)
    assert moves == ["delete", "insert", "update"]
    deletes = service.plain_db.system.profile.find({"op": "remove"})
    assert {(each["keysExamined"], each["docsExamined"]) for each in deletes} == {(1, 1)}
    later = dt.datetime.now(dt.UTC) + dt.timedelta(days=1)
    assert await commands_for(lambda order: remind.at(later, order)) == ["delete", "insert"]
    assert await commands_for(remind.cancel) == ["delete"]
    assert await commands_for(remind.cancel) == ["delete", "insert", "delete"]
    assert len(pending(service)) == 1_000


async def test_each_process_creates_the_index_once_and_only_for_a_key(service):
    remind, commit = reminding(service), committing(service)
    await commit(reminding(service, key=None, name="keyless").after, HOUR, "a")
    assert "app_1_slot_1" not in service.plain_db.saferetry_outbox.index_information()
    for _process in range(2):
        service.connect()
        service.log.clear()
        await commit(remind.after, HOUR, "a")
        await commit(remind.cancel, "a")
        (command,) = (
            each
            for each in service.log.commands("createIndexes")
            if each["createIndexes"] == "saferetry_outbox"
        )
        assert command["writeConcern"]["w"] == command["commitQuorum"] == "majority"
    assert service.plain_db.saferetry_outbox.index_information()["app_1_slot_1"]["unique"]


@pytest.mark.usefixtures("replay_disabled")
async def test_the_first_key_is_set_by_a_handler_that_is_too_large_to_replay(service):
    remind = reminding(service)

    @service.once()
    async def place(key):
        await service.insert(key)
        await done(remind.after(HOUR, key))

    await done(place("a"))
    assert (service.stored(), len(pending(service))) == (["a"], 1)


@pytest.mark.parametrize("skew", [HOUR, -HOUR])
async def test_a_point_in_time_is_stored_as_given(service, monkeypatch, skew):
    monkeypatch.setattr(clock, "since_epoch", lambda: time.time() + skew)
    remind, commit = reminding(service, key=None), committing(service)
    soon = server_time(service).replace(microsecond=0) + dt.timedelta(minutes=10)
    local = soon.replace(tzinfo=dt.UTC).astimezone(ZoneInfo("America/New_York"))
    await commit(remind.at, local, "exact")
    await commit(remind.at, local + dt.timedelta(microseconds=1), "never early")
    assert [each["due"] for each in pending(service)] == [soon, soon + dt.timedelta(milliseconds=1)]
    assert (await claim(service))[0] is None


@pytest.mark.parametrize("skew", [-HOUR, HOUR])
@pytest.mark.parametrize("year", [2020, 1])
async def test_a_time_in_the_past_is_due_now_and_keeps_its_retries(
    service, monkeypatch, skew, year
):
    monkeypatch.setattr(clock, "since_epoch", lambda: time.time() + skew)
    before = server_time(service)
    await committing(service)(reminding(service).at, dt.datetime(year, 1, 1, tzinfo=dt.UTC), "a")
    timer, _ = await claim(service)
    assert before <= timer["first"] <= server_time(service)


async def test_a_worker_parks_a_timer_from_before_its_key_and_logs_no_key(
    service, outcomes, caplog
):
    caplog.set_level(logging.DEBUG, "saferetry")
    await committing(service)(reminding(service, key=None).after, 0, "secret-1", "old")
    service.app = App(service.app.name, service.client)
    remind = reminding(service)

    @service.once()
    async def change(key):
        await done(remind.after(0, "secret-1", "new"))
        await done(remind.cancel("secret-2"))

    await done(change("event-1"))
    async with running(service) as until:
        await until(lambda: len(outcomes) == 2)
    (parked,) = pending(service)
    assert (service.stored("text"), sorted(outcomes)) == (["new"], ["done", "parked"])
    assert "Give the function a new name=" in parked["reason"]
    assert "timer:remind" in caplog.text
    assert "secret" not in caplog.text
