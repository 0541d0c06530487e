"""How a run begins and is ended: `serve`, early stops, outages at the start, and its process."""

import asyncio
import multiprocessing
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import anyio
import pytest

from saferetry import App, AsyncMongoClient, MongoClient
from saferetry._worker.kafka.cluster import Cluster
from saferetry._worker.outbox.service import OutboxService
from saferetry._worker.registry import registry_of
from saferetry._worker.runtime.signals import stop_on_signals
from saferetry.errors import ConfigurationError
from tests.support import PATIENCE, eventually, fail_command
from tests.support.shop import consumer_settings
from tests.worker.outbox.running import committing, pending

pytestmark = pytest.mark.both_runners

NOT_WRITABLE_PRIMARY = 10107
NEVER = 3_600  # a timeout in seconds that no test reaches


def signal_handlers():
    return signal.getsignal(signal.SIGTERM), signal.getsignal(signal.SIGINT)


@pytest.fixture
def offline_app():
    """An app with an after-commit function, whose client has not connected."""
    with MongoClient("mongodb://127.0.0.1:1/shop", connect=False) as client:
        app = App("shop", client)
        app.after_commit(lambda: None)
        yield app


async def until(condition):
    await asyncio.to_thread(eventually, condition)


# serve


async def test_cancelling_serve_is_a_graceful_stop(service, shop):
    handlers = signal_handlers()
    loops = []

    async def handle(message):
        loops.append(asyncio._get_running_loop())
        await service.wait_until(lambda: service.app.stopping)
        await service.insert(message.offset())

    service.app.topic(shop.name)(service.api.function(handle))
    shop.produce(range(2))
    kafka = consumer_settings(shop.kafka, {})
    task = asyncio.create_task(service.app.serve(kafka, shutdown_timeout=NEVER))
    await until(lambda: loops)
    assert signal_handlers() == handlers
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert loops == [asyncio.get_running_loop() if service.api.is_async else None]
    assert (service.stored(), shop.stored_offsets) == ([0], {0: 1})


async def test_repeated_cancellation_does_not_cut_the_shutdown_short(service):
    started = threading.Event()

    async def send():
        started.set()
        await service.wait_until(lambda: service.app.stopping)
        await service.insert("sent")

    await committing(service)(service.app.after_commit(name="send")(service.api.function(send)))
    async with anyio.create_task_group() as group:
        group.start_soon(service.app.serve)
        await until(started.is_set)
        group.cancel_scope.cancel()
    assert (service.stored(), pending(service)) == (["sent"], [])


async def test_serve_raises_the_error_that_ends_it_and_logs_it_in_full(shop, caplog):
    app = shop.app()
    app.topic("ordres")(lambda message: None)
    with pytest.raises(ConfigurationError, match="'ordres'") as raised:
        await app.serve(shop.kafka.address)
    assert str(raised.value) in caplog.text


def test_the_text_of_a_handlers_error_is_not_logged(shop, caplog):
    app = shop.app()

    @app.topic(shop.name)
    def fail(message):
        raise ValueError(message.value().decode())

    shop.produce(["confidential"])
    with pytest.raises(ValueError, match="confidential"):
        shop.run(app)
    assert "stopped after" in caplog.text
    assert "confidential" not in caplog.text


def test_two_apps_share_an_async_client(mongod, admin, database_name, monkeypatch):
    client = AsyncMongoClient(mongod.uri)
    apps = [App(name, client, database=database_name) for name in ("first", "second")]
    both_are_built = threading.Barrier(2, timeout=PATIENCE)

    def start_together(service, start=OutboxService.start):
        both_are_built.wait()
        start(service)

    monkeypatch.setattr(OutboxService, "start", start_together)
    with ThreadPoolExecutor(2) as pool:
        for app in apps:
            app.after_commit(lambda: None)
        runs = [pool.submit(app.run) for app in apps]
        try:
            eventually(lambda: any(run.done() for run in runs) or all(app.status() for app in apps))
        finally:
            for app in apps:
                app.stop()
    assert [run.exception() for run in runs] == [None, None]
    asyncio.run_coroutine_threadsafe(client.close(), client._loop).result()


# Early stops


def test_a_stop_before_the_first_run_ends_it_at_once(offline_app):
    assert not offline_app.stopping
    offline_app.stop()
    assert offline_app.stopping
    offline_app.run()
    assert not registry_of(offline_app).was_cut_short


async def test_a_stop_before_serve_has_begun_ends_it_at_once(offline_app):
    task = asyncio.create_task(offline_app.serve())
    offline_app.stop()
    await asyncio.wait_for(task, PATIENCE)


async def test_a_late_stop_does_not_end_the_next_run(service):
    service.app.after_commit(lambda: None)
    service.app.stop()
    await service.app.serve()
    service.app.stop()
    task = asyncio.create_task(service.app.serve())
    await until(lambda: task.done() or service.app.status())
    assert not task.done()
    assert not service.app.stopping
    service.app.stop()
    await task


@pytest.mark.parametrize("timeout", [0, -1, None, True, "25", float("nan")])
def test_an_unusable_shutdown_timeout_is_refused(offline_app, timeout):
    with pytest.raises(ConfigurationError, match="shutdown_timeout must be a positive number"):
        offline_app.run(shutdown_timeout=timeout)


# Outages at the start


def test_the_start_waits_for_kafka(open_shop, own_kafka, monkeypatch):
    shop = open_shop(own_kafka)
    app = shop.app()
    shop.add_insert_handler(app)
    shop.produce(range(2))
    with ExitStack() as stack:
        with own_kafka.pause(), monkeypatch.context() as impatient:
            impatient.setattr(Cluster.describe, "__defaults__", (0.2,))
            run = stack.enter_context(shop.running(app))
            eventually(lambda: run.done() or "waiting for Kafka" in str(app.status().problems))
            assert (app.status().live, app.status().ready) == (True, False)
            assert own_kafka.address in str(app.status().problems)
        eventually(lambda: run.done() or (app.status() and shop.effects == ["0", "1"]))


def test_the_start_waits_for_mongodb_beyond_the_retry_budget(shop, admin):
    app = shop.app(handler_retry_ms=1, retry_ms=1)
    shop.add_insert_handler(app)
    commands = ["createIndexes", "listIndexes"]
    with ExitStack() as stack:
        with fail_command(
            admin, app_name=shop.name, commands=commands, errorCode=NOT_WRITABLE_PRIMARY
        ):
            run = stack.enter_context(shop.running(app))
            eventually(lambda: run.done() or "waiting for MongoDB" in str(app.status().problems))
            assert (app.status().live, app.status().ready) == (True, False)
        eventually(lambda: run.done() or app.status())
        assert not run.done()


def test_a_stop_does_not_wait_for_a_start_that_hangs(open_shop, own_kafka, monkeypatch):
    monkeypatch.setattr(Cluster.describe, "__defaults__", (2 * PATIENCE,))
    shop = open_shop(own_kafka)
    app = shop.app()
    shop.add_insert_handler(app)
    with own_kafka.pause(), shop.running(app, shutdown_timeout=NEVER) as run:
        name = f"{app.name}-poll"
        poller = eventually(lambda: [each for each in threading.enumerate() if each.name == name])
        app.stop()
        eventually(run.done)
    assert not registry_of(app).was_cut_short
    eventually(lambda: not poller[0].is_alive())


def test_a_stop_does_not_wait_for_a_mongodb_that_has_never_answered(offline_app):
    with ThreadPoolExecutor(1) as pool:
        run = pool.submit(offline_app.run, shutdown_timeout=8)
        eventually(lambda: "worker is starting" in str(offline_app.status().problems))
        offline_app.stop()
        run.result()
    assert not registry_of(offline_app).was_cut_short


# The process


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_process_that_a_handler_has_forked_can_be_terminated():
    def fork_and_terminate():
        child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(NEVER,))
        child.start()
        child.terminate()
        child.join(PATIENCE / 2)
        exit_code = child.exitcode
        child.kill()
        return exit_code, signal.pthread_sigmask(signal.SIG_BLOCK, [])

    with stop_on_signals(lambda: None), ThreadPoolExecutor(1) as worker:
        assert worker.submit(fork_and_terminate).result() == (-signal.SIGTERM, set())


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize("depth", [1, 2], ids=["app.run", "command line"])
def test_a_forked_process_starts_with_the_original_signal_handlers(depth):
    """A handler written in Python could not end a child that is busy in an extension module."""

    def check_handlers():
        assert signal_handlers() == originals

    originals = signal_handlers()
    child = multiprocessing.get_context("fork").Process(target=check_handlers, daemon=True)
    with ExitStack() as stack:
        for _ in range(depth):
            stack.enter_context(stop_on_signals(lambda: None))
        child.start()
        child.join(PATIENCE)
    assert child.exitcode == 0
