"""A worker warns of overdue calls and timers that no worker has the function for."""

import datetime as dt
import logging
from contextlib import ExitStack

import pytest

from saferetry import App, MongoClient
from saferetry._base import clock
from saferetry._base.steps import run
from saferetry._worker.outbox.calls import unclaimed
from saferetry._worker.outbox.calls.queue import CallQueue
from saferetry._worker.outbox.calls.unclaimed import UnclaimedCalls
from saferetry._worker.registry import registry_of
from tests.support import CommandLog, eventually
from tests.support.outbox_worker import running
from tests.support.profiler import BALLAST, PAST, excess, profiled

FUTURE = dt.datetime(2200, 1, 1, tzinfo=dt.UTC)


@pytest.fixture
def log():
    return CommandLog()


@pytest.fixture
def release(mongod, database_name, log):
    """A function that returns another release of one app, which has no functions yet."""
    with ExitStack() as clients:
        yield lambda: App(
            "shop",
            clients.enter_context(MongoClient(mongod.uri, appName="shop", event_listeners=[log])),
            database=database_name,
        )


@pytest.fixture
def outbox(admin, database_name, release):
    """The outbox, with three due timers of `renew` and a call of `mail`."""
    app = release()
    renew = app.timer(name="renew")(lambda: None)
    mail = app.after_commit(name="mail")(lambda: None)
    app.once(key="key")(lambda key: [mail(), *(renew.after(0) for _ in range(3))])(1)
    return admin[database_name].saferetry_outbox


@pytest.fixture
def search(release, monkeypatch):
    """A function that lets a worker with only `mail` make its next search."""
    app = release()
    app.after_commit(name="mail")(lambda: None)
    registry = registry_of(app)
    calls = UnclaimedCalls(registry.outbox, registry.functions.values(), run)

    def search_later():
        later = clock.monotonic() + 31
        monkeypatch.setattr(clock, "monotonic", lambda: later)
        assert calls.search_if_due()
        assert not calls.search_if_due()

    return search_later


def warnings_in(caplog):
    return [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING]


@pytest.mark.usefixtures("outbox")
def test_a_worker_warns_once_for_each_function(release, log, caplog, monkeypatch):
    monkeypatch.setattr(unclaimed, "_INTERVAL", 0.01)
    app = release()
    app.after_commit(name="other")(lambda: None)
    with running(app):
        eventually(lambda: len(warnings_in(caplog)) >= 2)
        log.clear()
        eventually(lambda: log.sends("find") >= 3)
    assert sorted(each.partition(" are overdue")[0] for each in warnings_in(caplog)) == [
        "shop: calls of mail",
        "shop: calls of timer:renew",
    ]


@pytest.mark.usefixtures("outbox")
def test_a_worker_without_any_function_warns_too(release, shop, caplog, monkeypatch):
    monkeypatch.setattr(unclaimed, "_INTERVAL", 0.01)
    with running(release(), shop.kafka.address):
        eventually(lambda: "calls of timer:renew are overdue" in caplog.text)


def test_an_idle_worker_searches_in_place_of_a_poll(release, log, monkeypatch):
    monkeypatch.setattr(unclaimed, "_INTERVAL", 0)
    app = release()
    app.after_commit(name="mail")(lambda: None)
    with running(app):
        eventually(lambda: log.sends("find"))
        log.clear()
        eventually(lambda: log.sends("find") >= 3)
        assert log.sends("findAndModify") == 0


@pytest.mark.usefixtures("outbox")
def test_a_timer_that_has_only_just_fallen_due_is_no_reason_to_warn(search, caplog):
    search()
    search()
    assert warnings_in(caplog) == []


def test_an_old_worker_is_quiet_while_a_new_one_works_through_a_backlog(
    outbox, search, release, caplog
):
    outbox.update_many({}, {"$set": {"due": PAST}})
    new = release()
    new.timer(name="renew")(lambda: None)
    registry = registry_of(new)
    queue = CallQueue(registry.outbox, registry.functions.values())
    for _ in range(2):
        search()
        assert run(queue.claim(["timer:renew"]))
    search()
    assert warnings_in(caplog) == []

    search()  # the new worker has stopped
    assert len(warnings_in(caplog)) == 1


def test_a_search_reads_neither_a_backlog_nor_what_is_not_due(outbox, search, log):
    outbox.insert_many(
        {"app": "shop", "call": call, "ts": number, **state}
        for number in range(BALLAST)
        for call in ("mail", "gone", {"scheduled": "timer:gone"}, {"scheduled": "timer:later"})
        for state in (
            {"parked": PAST},
            {"due": FUTURE + dt.timedelta(seconds=number)},
            {"due": FUTURE if "later" in str(call) else PAST},
        )
    )
    with profiled(outbox.database) as operations:
        search()
        search()
        log.clear()
        search()
    assert log.sends("find") == 1
    assert len(operations) == 3 + 3 + 1  # two kinds of call are overdue, until the warning
    assert excess(operations, "docsExamined", "keysExamined") == []
