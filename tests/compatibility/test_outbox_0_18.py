"""The timers that 0.18 or a later release has set fire once, with their arguments, and not before they are due."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from saferetry import MongoClient
from saferetry.testing import drain
from tests.compatibility import outbox_0_3
from tests.compatibility import outbox_0_18 as service
from tests.compatibility.handlers_0_3 import describe
from tests.compatibility.harness.release import each_release_since
from tests.compatibility.stages_0_18 import expected, fired
from tests.support import eventually

release = each_release_since("0.18")


@pytest.fixture
def database(release, mongod, admin):
    outbox_0_3.calls.clear()
    with release.restored(admin) as database, MongoClient(mongod.uri) as service.app.client:
        yield database


@contextmanager
def worker():
    with ThreadPoolExecutor(1) as pool:
        run = pool.submit(service.app.run)
        try:
            eventually(lambda: run.done() or service.app.status().ready)
            yield
        finally:
            service.app.stop()
    run.result()


def counts():
    backlog = service.app.backlog()
    return backlog["scheduled"], backlog["calls"], backlog["parked"]


def test_the_timers_are_counted_and_a_repeated_handler_sets_none(database):
    service.lend("loan-1")
    service.close_desk("day-1")
    assert counts() == (1, 3, 1)


def test_a_worker_runs_what_is_due_and_the_rest_only_when_it_becomes_due(database):
    postponed = database.saferetry_outbox.find_one({"app": service.app.name, "since": {"$exists": True}})
    with worker():
        eventually(lambda: counts() == (1, 0, 1))
        assert fired(database) == expected("remind", "renew")
        assert service.app.retry_parked() == 1
        database.saferetry_outbox.update_one({"call.scheduled": "timer:expire"}, {"$currentDate": {"due": True}})
        eventually(lambda: counts() == (0, 0, 0))
    assert fired(database) == expected(*service.ARGUMENTS)
    assert outbox_0_3.calls == [["order_copy", postponed["id"], describe(["b1"])]]


def test_a_timer_keeps_its_delay(database):
    drain(service.app, advance=3_650 * 86_400 - 1)
    assert fired(database) == expected("remind", "renew")
    drain(service.app, advance=1)
    assert fired(database) == expected("remind", "renew", "expire")
