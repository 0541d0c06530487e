"""What a handler can observe when `max_batch_size` lets messages share a transaction."""

from contextvars import Context

import pymongo
import pytest
from pymongo.errors import PyMongoError

from saferetry.testing import feed
from tests.support import PATIENCE
from tests.support.handlers import HandlerError
from tests.support.service import sync_only

pytestmark = sync_only


@pytest.fixture(autouse=True)
def counter(service, whole_batches):
    service.plain_db.c.insert_one({"_id": 1, "n": 0})


def by_another_service(function, *arguments):
    return Context().run(function, *arguments)


def increment(database):
    database.c.update_one({"_id": 1}, {"$inc": {"n": 1}})


@pytest.mark.parametrize(("size", "expected"), [(1, [0, 1]), (2, [0, 0])])
def test_later_message_reads_the_snapshot_of_the_first(service, size, expected):
    seen = []

    @service.app.topic("t", max_batch_size=size)
    def handle(message):
        seen.append(service.db.c.find_one()["n"])
        by_another_service(increment, service.plain_db)

    feed(service.app, "t", "first", "second")
    assert seen == expected


@pytest.mark.parametrize(("size", "expected"), [(1, [0, 1]), (2, [0, 0])])
def test_called_service_misses_the_writes_of_earlier_messages(service, size, expected):
    seen = []

    @service.app.topic("t", max_batch_size=size)
    def handle(message):
        seen.append(by_another_service(service.plain_db.c.find_one)["n"])
        increment(service.db)

    feed(service.app, "t", "first", "second")
    assert seen == expected


@pytest.mark.parametrize(("size", "is_blocked"), [(1, False), (2, True)])
def test_called_service_waits_for_the_locks_of_earlier_messages(service, size, is_blocked):
    timeouts = []

    def call_service():
        try:
            with pymongo.timeout(0.5 if is_blocked else PATIENCE):
                increment(service.plain_db)
        except PyMongoError as exc:
            timeouts.append(exc.timeout)

    @service.app.topic("t", max_batch_size=size)
    def handle(message):
        if message.offset() == 0:
            increment(service.db)
        else:
            by_another_service(call_service)

    feed(service.app, "t", "first", "second")
    assert timeouts == [True] * is_blocked


def test_rerun_gets_every_message_as_it_was_consumed(service):
    seen = []

    @service.app.topic("t", max_batch_size=2, retry_on=HandlerError)
    def handle(message):
        seen.append(message.value())
        message.set_value(b"changed")
        if len(seen) == 2:
            raise HandlerError

    feed(service.app, "t", "first", "second")
    assert seen == [b"first", b"second", b"second"]
