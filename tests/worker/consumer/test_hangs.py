"""Only a wait for MongoDB that will time out is excused from `max.poll.interval.ms`."""

import asyncio
import logging
import sys
import threading
import time
from contextlib import ExitStack
from unittest import mock

import pymongo
import pytest
from bson.codec_options import CodecOptions, TypeRegistry
from pymongo.monitoring import CommandListener

import saferetry
from saferetry import events
from saferetry._base import clock
from saferetry._worker.consumer.offsets.waits import MongoDBWait
from saferetry._worker.consumer.polling.hangs import HangWatch
from saferetry.errors import SafeRetryError
from tests.support import PATIENCE, eventually, fail_command, hold_inserts
from tests.support.driving import Api, done
from tests.support.service import whole_batches
from tests.worker.consumer.waiting import both_apis

__all__ = ["whole_batches"]

pytestmark = pytest.mark.real_time

SETTINGS = {"max.poll.interval.ms": 2_000, "shutdown_timeout": 0.1}
TEN_MINUTES = 600_000  # milliseconds
HELD_UP = "A MongoDB operation has outlasted the client's timeout"
# With these, a wait is excused for three seconds.
IMPATIENT = {
    "socketTimeoutMS": 1_000,
    "saferetry": saferetry.Settings(retry_ms=1_000, handler_retry_ms=1_000),
}
WRITE_CONFLICT = 112
EXCEEDED_TIME_LIMIT = 262
CHECK_FIRST = "Check MongoDB first.*saferetry skip"


class Worker:
    """An app with one message, whose handler and surroundings a test makes hang."""

    def __init__(self, shop, uri):
        self.shop = shop
        self.release = threading.Event()
        self._uri = uri

    def connect(self, api_name="sync", **options):
        """Create the app, and return its collection `effects`."""
        self._api = Api(api_name)
        client = saferetry.AsyncMongoClient if self._api.is_async else saferetry.MongoClient
        options = {"appName": self.shop.name, "socketTimeoutMS": TEN_MINUTES, **options}
        self.app = self.shop.app(self._uri, client=lambda uri, **_: client(uri, **options))
        return self.app.client[self.shop.db.name].effects

    def handle_with(self, work, **options):
        async def handle(message):
            await done(work())

        self.app.topic(self.shop.name, **options)(self._api.function(handle))
        self.shop.produce(["order"])

    def hang(self, *_):
        self.release.wait()

    def hold_inserts(self):
        return hold_inserts(self.shop.db.client, f"{self.shop.db.name}.effects")

    def assert_stops(self, remedy):
        """Run the app until it reports a hang, and return its error's text."""
        error = f"offset 0 for longer than max.poll.interval.ms.*{remedy}"
        with pytest.raises(SafeRetryError, match=error) as stop, self.running() as run:
            eventually(run.done)
        return str(stop.value)

    def running(self):
        return self.shop.running(self.app, **SETTINGS)


class OnCommand(CommandListener):
    """Calls a function before each command of one name."""

    def __init__(self, name, function):
        self._name = name
        self._function = function

    def started(self, event):
        if event.command_name == self._name:
            self._function()

    def succeeded(self, event):
        pass

    def failed(self, event):
        pass


@pytest.fixture
def worker(shop, mongod, admin):
    worker = Worker(shop, mongod.uri)
    yield worker
    worker.release.set()
    for thread in threading.enumerate():
        if thread.name.startswith(shop.name):
            thread.join(PATIENCE)
    # A transaction that was cut short before its first command would hold up the database's drop.
    left_open = {"appName": shop.name, "transaction": {"$exists": True}}
    for each in admin.admin.aggregate([{"$currentOp": {}}, {"$match": left_open}]):
        admin.admin.command("killSessions", [{"id": each["lsid"]["id"]}])


@both_apis
def test_a_stalled_statement_makes_the_worker_unready_until_it_ends(worker, shop, api_name):
    effects = worker.connect(api_name)
    worker.handle_with(lambda: effects.insert_one({"value": "order"}))
    problem = f"{shop.name}/0 is waiting for MongoDB at offset 0"
    with worker.hold_inserts() as resume, worker.running() as run:
        eventually(lambda: run.done() or problem in worker.app.status().problems)
        assert worker.app.status().live
        resume()
        eventually(lambda: run.done() or (shop.stored_offsets and worker.app.status()))
    assert shop.effects == ["order"]


def test_a_stalled_lookup_between_two_statements_is_excused(worker, shop, admin, monkeypatch):
    """After a conflict, the transaction checks whether another worker has done its work."""
    monkeypatch.setattr("saferetry._engine.transaction.transaction._SLOW_STATEMENT", 0)
    faults = ExitStack()
    steps = []

    def fail(command, code, **options):
        steps.append(command)
        options |= {"app_name": shop.name, "commands": [command], "errorCode": code}
        faults.enter_context(fail_command(admin, **options))

    def before_insert():
        if steps == ["handler"]:
            fail("insert", WRITE_CONFLICT, errorLabels=["TransientTransactionError"])
        elif steps[-1:] == ["insert"]:
            fail("find", EXCEEDED_TIME_LIMIT, namespace=f"{shop.db.name}.saferetry_progress")

    def insert():
        steps.append("handler")
        effects.insert_one({"value": "order"})
        steps.append("inserted")

    effects = worker.connect(event_listeners=[OnCommand("insert", before_insert)])
    worker.handle_with(insert)
    with worker.running() as run, faults:
        eventually(lambda: run.done() or "waiting for MongoDB" in str(worker.app.status()))
        assert steps == ["handler", "insert", "find"]
        faults.close()
        eventually(lambda: run.done() or shop.stored_offsets)
    assert shop.effects == ["order"]


def test_a_handler_that_hangs_after_an_excused_wait_stops_the_worker(worker):
    effects = worker.connect()
    worker.handle_with(lambda: worker.hang(effects.insert_one({})))
    with (
        worker.hold_inserts() as resume,
        pytest.raises(SafeRetryError, match=CHECK_FIRST),
        worker.running() as run,
    ):
        eventually(lambda: run.done() or "waiting for MongoDB" in str(worker.app.status()))
        resume()
        eventually(run.done)


def test_an_endless_loop_of_slow_statements_stops_the_worker(worker, shop, admin):
    effects = worker.connect()

    def poll():
        while not worker.release.is_set():
            effects.distinct("value")

    worker.handle_with(poll)
    slowly = {"blockConnection": True, "blockTimeMS": 300}
    with fail_command(admin, app_name=shop.name, commands=["distinct"], **slowly):
        worker.assert_stops(CHECK_FIRST)


# The waits for MongoDB that still count


@both_apis
def test_a_wait_without_a_timeout_stops_the_worker_and_no_skip_is_advised(worker, api_name):
    effects = worker.connect(api_name, socketTimeoutMS=None)
    worker.handle_with(lambda: effects.insert_one({}))
    with worker.hold_inserts():
        error = worker.assert_stops("MongoDB does not answer.*socketTimeoutMS")
    assert "skip" not in error


@both_apis
def test_a_wait_beyond_the_clients_timeout_and_retries_stops_the_worker(worker, api_name):
    effects = worker.connect(api_name, **IMPATIENT)

    async def insert():
        with pymongo.timeout(3600):
            await done(effects.insert_one({}))

    worker.handle_with(insert)
    with worker.hold_inserts():
        assert "skip" not in worker.assert_stops(HELD_UP)


@pytest.mark.parametrize(
    ("options", "settings", "seconds"),
    [
        ({"socketTimeoutMS": 10_000}, {"retry_ms": 1_000, "handler_retry_ms": 60_000}, 70),
        ({"socketTimeoutMS": 10_000}, {"retry_ms": 90_000, "handler_retry_ms": 1_000}, 90),
        ({"socketTimeoutMS": 60_000}, {"retry_ms": 1_000, "handler_retry_ms": 1_000}, 180),
        ({"timeoutMS": 60_000}, {"retry_ms": 1_000, "handler_retry_ms": 5_000}, 65),
    ],
    ids=["handler's budget", "client's budget", "three socket timeouts", "timeoutMS"],
)
def test_a_wait_is_excused_for_as_long_as_it_may_be_retried(
    driven_clock, options, settings, seconds
):
    client = saferetry.MongoClient(
        connect=False, saferetry=saferetry.Settings(**settings), **options
    )
    watch = HangWatch(client, poll_interval=10, reporter=mock.Mock())
    start = clock.monotonic()
    partition = mock.Mock(working_since=start, mongodb_wait=MongoDBWait.begin(), time_limit=10)
    partition.seconds_decoding = partition.list_length = 0
    with client, pytest.raises(SafeRetryError, match=HELD_UP):
        for partition.seconds_working in range(1, 1_000):
            clock.sleep(1)
            watch.check([partition], start)
    # The wait's first second counts too.
    assert partition.seconds_working == pytest.approx(seconds + 10, abs=1)


@pytest.mark.parametrize("transaction", [False, True], ids=["no_transaction", "outside"])
def test_a_wait_outside_a_transaction_stops_the_worker(worker, transaction):
    effects = worker.connect()

    def insert():
        with saferetry.outside_transaction():
            effects.insert_one({})

    worker.handle_with(insert, transaction=transaction)
    with worker.hold_inserts():
        worker.assert_stops(CHECK_FIRST)


@both_apis
@pytest.mark.slow
@pytest.mark.usefixtures("whole_batches")
def test_the_slow_callbacks_of_a_shared_transaction_do_not_add_up_to_a_hang(worker, shop, api_name):
    """A cache is down, so the callback of each message waits for its timeout."""
    effects = worker.connect(api_name)
    committed = []

    async def invalidate():
        committed.append(len(shop.effects))
        await done((asyncio.sleep if api_name == "async" else time.sleep)(0.5))

    def insert():
        saferetry.best_effort_on_commit(Api(api_name).function(invalidate))
        return effects.insert_one({"value": "order"})

    worker.handle_with(insert, max_batch_size=10)
    shop.produce(["order"] * 7)
    with worker.running() as run:
        eventually(lambda: run.done() or len(committed) == 8)
        eventually(lambda: run.done() or worker.app.partitions()[0].offset == 8)
    assert committed.count(8) >= 6, "the last batch was too short to outlast the interval"


@pytest.mark.slow
def test_a_shutdown_waits_for_callbacks_that_are_slow_only_in_sum(worker, shop, caplog):
    invalidated = []

    def invalidate(key):
        time.sleep(0.4)
        invalidated.append(key)

    def handle():
        for key in range(8):
            saferetry.best_effort_on_commit(invalidate, key)

    worker.connect()
    worker.handle_with(handle)
    with shop.running(worker.app, **{**SETTINGS, "shutdown_timeout": PATIENCE}) as run:
        eventually(lambda: run.done() or len(invalidated) >= 5)
    assert "cut short" not in caplog.text
    assert invalidated == list(range(8))


# What hangs outside the handler


def test_a_callback_that_hangs_stops_the_worker(worker):
    worker.connect()
    worker.handle_with(lambda: saferetry.best_effort_on_commit(worker.hang))
    worker.assert_stops(CHECK_FIRST)


@pytest.mark.parametrize(
    ("options", "remedy"),
    [(IMPATIENT, HELD_UP), ({"socketTimeoutMS": None}, "socketTimeoutMS")],
    ids=["timeout", "no timeout"],
)
def test_a_task_that_blocks_the_event_loop_stops_the_worker(worker, options, remedy):
    effects = worker.connect("async", **options)

    async def insert():
        await effects.insert_one({})
        asyncio.get_running_loop().call_soon(worker.hang)

    worker.handle_with(insert)
    worker.assert_stops(remedy)


def test_an_async_decoder_that_hangs_stops_the_worker(worker, monkeypatch):
    monkeypatch.delitem(sys.modules, "confluent_kafka.schema_registry", raising=False)
    worker.connect("async")

    async def decode(payload):
        await asyncio.to_thread(worker.hang)

    worker.handle_with(lambda: None, value=decode)
    worker.assert_stops(CHECK_FIRST)


@both_apis
@pytest.mark.parametrize("command", ["insert", "commitTransaction"])
def test_a_command_listener_that_hangs_stops_the_worker(worker, api_name, command):
    has_begun = threading.Event()  # the worker's start has such commands too
    listener = OnCommand(command, lambda: has_begun.is_set() and worker.hang())
    effects = worker.connect(api_name, event_listeners=[listener], **IMPATIENT)
    worker.handle_with(lambda: has_begun.set() or effects.insert_one({}))
    assert "skip" not in worker.assert_stops(HELD_UP)


def test_a_codec_that_hangs_stops_the_worker(worker):
    options = CodecOptions(type_registry=TypeRegistry(fallback_encoder=worker.hang))
    effects = worker.connect(**IMPATIENT).with_options(options)
    worker.handle_with(lambda: effects.insert_one({"value": object()}))
    worker.assert_stops("")


def test_a_listener_that_waits_for_its_own_client_stops_the_worker(worker, shop, mongod):
    with pymongo.MongoClient(mongod.uri) as audit, worker.hold_inserts():
        listener = OnCommand("distinct", lambda: audit[shop.db.name].effects.insert_one({}))
        effects = worker.connect(event_listeners=[listener], **IMPATIENT)
        worker.handle_with(lambda: effects.distinct("value"))
        worker.assert_stops(HELD_UP)


def test_an_event_listener_that_hangs_stops_the_worker(worker):
    effects = worker.connect()
    worker.handle_with(lambda: effects.insert_one({}))
    stop_listening = events.listen(lambda event: event.kind == "done" and worker.hang())
    try:
        with pytest.raises(SafeRetryError, match="for longer than"), worker.running() as run:
            eventually(run.done)
    finally:
        stop_listening()


def test_a_log_handler_that_hangs_in_a_lookup_stops_the_worker(worker, caplog):
    """The handler has failed, and the driver logs the lookup of the offset that follows."""
    worker.connect(**IMPATIENT)
    failed_in = []

    def fail():
        failed_in.append(threading.get_ident())
        raise ValueError

    class Hanging(logging.Handler):
        def handle(self, record):
            if record.thread in failed_in:
                worker.hang()

    worker.handle_with(fail)
    caplog.set_level(logging.DEBUG, "pymongo.command")
    logging.getLogger("pymongo.command").addHandler(handler := Hanging())
    try:
        worker.assert_stops(HELD_UP)
    finally:
        logging.getLogger("pymongo.command").removeHandler(handler)
