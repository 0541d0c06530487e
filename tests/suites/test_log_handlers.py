"""A log handler of the application that writes each record to MongoDB."""

import logging
import threading
from contextlib import ExitStack

import pytest
from pymongo.errors import AutoReconnect

from saferetry import AsyncMongoClient, MongoClient
from tests.support import eventually, fail_command, random_name
from tests.support.driving import api, done, short_heartbeats
from tests.support.service import service

__all__ = ["api", "service", "short_heartbeats"]


class Writer(logging.Handler):
    """Has a lock that is not reentrant, as a handler with a buffer may."""

    def __init__(self, collection):
        super().__init__()
        self.collection = collection
        self.busy = threading.Lock()

    def emit(self, record):
        assert self.busy.acquire(blocking=False), "the log handler was entered again"
        try:
            self.collection().insert_one({"text": record.getMessage()})
        finally:
            self.busy.release()


@pytest.fixture
def log_to():
    with ExitStack() as stack:

        def install(collection):
            handler = Writer(collection)
            logging.getLogger().addHandler(handler)
            stack.callback(logging.getLogger().removeHandler, handler)

        yield install


@pytest.fixture
def only_connection(standalone):
    """A database on a standalone server, whose client has one connection."""
    with MongoClient(standalone.uri, maxPoolSize=1, waitQueueTimeoutMS=5_000) as client:
        yield client[random_name("test")]


def test_a_warning_is_logged_after_its_connection_is_returned(only_connection, log_to):
    db = only_connection
    log_to(lambda: db.log)
    for _ in range(2):
        db.orders.insert_one({})
    (entry,) = db.log.find()
    assert "standalone server" in entry["text"]


def test_a_warning_about_the_log_handlers_own_write_goes_to_stderr(only_connection, log_to, capsys):
    db = only_connection
    log_to(lambda: db.log)
    logging.getLogger("shop").warning("started")
    assert db.log.distinct("text") == ["started"]
    assert "standalone server" in capsys.readouterr().err


def test_a_log_handler_may_create_its_client_on_first_use(mongod, admin, database_name, log_to):
    with ExitStack() as stack:

        def connect():
            client = stack.enter_context(MongoClient(mongod.uri, retryWrites=False))
            return client[database_name].log

        log_to(connect)
        logging.getLogger("shop").warning("started")
    assert admin[database_name].log.distinct("text") == ["started"]


@pytest.mark.parametrize("client_class", [MongoClient, AsyncMongoClient])
@pytest.mark.parametrize(
    ("options", "warning"),
    [({}, "has no timeout"), ({"retryWrites": False, "socketTimeoutMS": 0}, "retryWrites=false")],
)
def test_a_client_may_be_created_under_a_lock_that_a_log_handler_needs(
    client_class, options, warning, monkeypatch
):
    monkeypatch.setattr("saferetry.client._timeout_warning", threading.Lock())
    creation = threading.Lock()
    creator = threading.current_thread()
    logged = []

    class Lazy(logging.Handler):
        def emit(self, record):
            assert threading.current_thread() is not creator, "this would be a deadlock"
            with creation:
                logged.append(record.getMessage())

    monkeypatch.setattr(logging.getLogger("saferetry"), "handlers", [Lazy()])
    with creation:
        client_class("mongodb://127.0.0.1:1", connect=False, **options)
    eventually(lambda: any(warning in text for text in logged))


async def test_a_warning_in_a_handler_is_written_outside_its_transaction(service, log_to):
    @service.once()
    async def handle(key):
        await service.insert(key)
        logging.getLogger("saferetry").warning("a remark")

    log_to(lambda: service.plain_db.log)
    await done(handle("k"))
    assert service.stored() == ["k"]
    assert "a remark" in service.stored("text", "log")


async def test_a_failed_write_of_the_log_handler_does_not_end_a_retry(service, log_to, caplog):
    def unavailable():
        raise AutoReconnect("the log's server is down too")

    caplog.set_level(logging.INFO, "saferetry")
    log_to(unavailable)
    with fail_command(
        service.plain_db.client,
        app_name=service.app.name,
        commands=["insert"],
        times=2,
        closeConnection=True,
    ):
        await service.insert(1)
    assert service.stored() == [1]
