"""The life cycle of `App.run`: startup, handlers, shutdown and outages."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from typing import Any

import pytest
from pymongo.errors import OperationFailure, PyMongoError

import saferetry
from saferetry import App
from saferetry._worker.consumer.offsets.assignment import StartResolver
from saferetry._worker.consumer.polling.fetcher import Fetcher
from saferetry.errors import ConfigurationError, SafeRetryError
from tests.conftest import RawClient
from tests.support import PATIENCE, Mongod, eventually, fail_command
from tests.support.broker import Broker
from tests.support.failpoints import times_fired
from tests.support.shop import Shop

UNAUTHORIZED = 13
NOT_WRITABLE_PRIMARY = 10107

# Configuration errors at startup


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"group.id": "another"}, "name the app 'another'"),
        ({"no.such.setting": 1}, "no.such.setting"),
    ],
)
def test_unusable_setting_is_named_in_the_error(
    shop: Shop, settings: dict[str, Any], expected: str
) -> None:
    app = shop.app()
    shop.add_insert_handler(app)
    with pytest.raises(SafeRetryError, match=expected):
        shop.run(app, **settings)


def test_missing_topic_is_named_in_the_error(shop: Shop) -> None:
    app = shop.app()

    @app.topic("ordres")
    def handle(message) -> None: ...

    with pytest.raises(ConfigurationError, match="'ordres'"):
        shop.run(app)


def test_missing_dead_letter_topic_is_reported_at_startup(shop: Shop) -> None:
    app = shop.app()
    shop.add_insert_handler(app, dead_letters="ordres.dead")
    with pytest.raises(ConfigurationError, match=r"'ordres\.dead'"):
        shop.run(app)


def test_standalone_server_is_rejected_before_any_message_fails(
    shop: Shop, standalone: Mongod
) -> None:
    app = shop.app(standalone.uri)
    shop.add_insert_handler(app, dead_letters=shop.dead)
    shop.produce(range(3))
    with pytest.raises(ConfigurationError, match="replica set"):
        shop.run(app)
    assert shop.all_dead_letters() == []


def test_app_without_a_client_or_any_work_is_rejected(kafka: Broker, shop: Shop) -> None:
    with pytest.raises(ConfigurationError, match="needs Kafka"):
        shop.app().run()
    app = App(shop.name)

    @app.topic(shop.name)
    def handle(message) -> None: ...

    with pytest.raises(ConfigurationError, match=r"set app\.client"):
        shop.run(app)


async def test_run_inside_an_event_loop_suggests_serve(shop: Shop) -> None:
    app = shop.app()
    shop.add_insert_handler(app)
    with pytest.raises(ConfigurationError, match=r"await app\.serve\("):
        shop.run(app)


# Handlers


async def test_async_handlers_run_in_the_event_loop_of_the_client(
    shop: Shop,
) -> None:
    app = shop.app(client=saferetry.AsyncMongoClient)
    await app.client.admin.command("ping")
    loops = set()

    @app.topic(shop.name, max_batch_size=10)
    async def add(message) -> None:
        loops.add(asyncio.get_running_loop())
        await app.client[shop.db.name].effects.insert_one({"value": message.value().decode()})

    shop.produce(range(30))
    await asyncio.to_thread(shop.consume, app)
    assert shop.effects == [str(number) for number in range(30)]
    assert loops == {asyncio.get_running_loop()}
    await app.client.close()


def test_async_handlers_run_without_an_existing_event_loop(shop: Shop) -> None:
    app = shop.app(client=saferetry.AsyncMongoClient)

    @app.topic(shop.name, batch=True)
    async def add(messages) -> None:
        await app.client[shop.db.name].effects.insert_many(
            [{"value": each.value().decode()} for each in messages]
        )

    shop.produce(range(30))
    shop.consume(app)
    assert shop.effects == [str(number) for number in range(30)]


def test_hanging_handler_stops_the_run_and_is_named(shop: Shop) -> None:
    app = shop.app()
    release = threading.Event()

    @app.topic(shop.name)
    def hang(message) -> None:
        release.wait(60)

    shop.produce(range(3))
    with pytest.raises(SafeRetryError, match=f"hang has been processing {shop.name}/0 offset 0"):
        shop.run(app, **{"max.poll.interval.ms": 3_000})
    release.set()


def test_sys_exit_in_a_handler_stops_the_run(shop: Shop) -> None:
    app = shop.app()

    @app.topic(shop.name, dead_letters=shop.dead)
    def exit_process(message) -> None:
        app.client[shop.db.name].effects.insert_one({"value": message.value().decode()})
        if message.offset() == 1:
            sys.exit("enough")

    shop.produce(range(3))
    with pytest.raises(SystemExit, match="enough"):
        # A run that waited for the exited handler's batch would hang.
        shop.run(app, shutdown_timeout=3_600)
    assert shop.effects == ["0"]


# Shutdown


@pytest.mark.parametrize("number", [None, signal.SIGTERM, signal.SIGINT])
def test_run_stops_promptly_and_the_next_one_resumes(
    shop: Shop, number: signal.Signals | None
) -> None:
    app = shop.app()
    seen = []

    @app.topic(shop.name, max_batch_size=5)
    def add(message) -> None:
        seen.append(message.offset())
        app.client[shop.db.name].effects.insert_one({"value": message.value().decode()})
        if message.offset() == 7:
            if number is None:
                app.stop()
            else:
                os.kill(os.getpid(), number)
            eventually(lambda: app.stopping)  # the main thread handles a signal

    before = signal.getsignal(signal.SIGTERM)
    shop.produce(range(100))
    shop.run(app)
    assert len(seen) < 30
    assert signal.getsignal(signal.SIGTERM) is before
    shop.consume(app)
    assert seen == list(range(100))
    assert shop.effects == [str(number) for number in range(100)]


def test_stop_takes_effect_before_polling_has_started(shop: Shop) -> None:
    app = shop.app()
    shop.add_insert_handler(app)
    for _ in range(3):
        with shop.running(app):
            pass


def test_final_offset_that_cannot_be_stored_is_logged(
    shop: Shop, admin: RawClient, caplog: pytest.LogCaptureFixture
) -> None:
    app = shop.app()
    writes = ["update", "findAndModify"]
    refusal = fail_command(admin, app_name=shop.name, commands=writes, errorCode=UNAUTHORIZED)

    @app.topic(shop.name, transaction=False)
    def write_nothing(message) -> None:
        faults.enter_context(refusal)

    shop.produce([0])
    with ExitStack() as faults, pytest.raises(OperationFailure):
        shop.run(app)
    assert f"{shop.name}/0: offset 1 was not stored" in caplog.text
    assert shop.stored_offsets == {}


def test_unresponsive_broker_does_not_block_shutdown(
    open_shop: Callable[..., Shop], own_kafka: Broker, caplog: pytest.LogCaptureFixture
) -> None:
    shop = open_shop(own_kafka)
    app = shop.app()
    shop.add_insert_handler(app)
    shop.produce(range(3))
    # A shutdown that waited for a reply would outlast the test's patience.
    with shop.running(app, shutdown_timeout=2, **{"socket.timeout.ms": 300_000}) as run:
        eventually(lambda: shop.stored_offsets == shop.produced)
        with own_kafka.pause():
            app.stop()
            eventually(run.done)
    assert "cut short the departure from the consumer group" in caplog.text


# Outages, limits and status


def primary_outage(
    shop: Shop, admin: RawClient, commands: list[str], **options: Any
) -> AbstractContextManager[object]:
    return fail_command(
        admin, app_name=shop.name, commands=commands, errorCode=NOT_WRITABLE_PRIMARY, **options
    )


def is_paused(app: App) -> bool:
    """Return whether a partition waits to retry, which it does once a retry budget has run out."""
    return any(partition.paused for partition in app.partitions())


@pytest.mark.parametrize(
    "commands",
    [["insert"], ["update"], ["commitTransaction"], ["insert", "update", "find"]],
    ids="+".join,
)
def test_primary_outage_longer_than_the_retry_budget_loses_no_message(
    shop: Shop, admin: RawClient, commands: list[str]
) -> None:
    app = shop.app(handler_retry_ms=500, retry_ms=200)
    shop.add_insert_handler(app, dead_letters=shop.dead, max_batch_size=5)
    shop.produce(range(10))
    with shop.running(app) as run:
        eventually(lambda: shop.stored_offsets == shop.produced and not is_paused(app))
        before = times_fired(admin)
        with primary_outage(shop, admin, commands):
            shop.produce(range(10, 20))
            eventually(lambda: run.done() or (times_fired(admin) > before and is_paused(app)))
            assert not run.done()
            assert shop.stored_offsets == {0: 10}
        eventually(lambda: shop.stored_offsets == shop.produced)
    assert shop.effects == [str(number) for number in range(20)]
    assert shop.all_dead_letters() == []


def test_idle_consumer_survives_a_primary_outage(
    shop: Shop, admin: RawClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("saferetry._worker.consumer.processing.partition._IDLE_CHECK_INTERVAL", 0.1)
    app = shop.app(handler_retry_ms=500, retry_ms=200)
    shop.add_insert_handler(app)
    shop.produce(range(3))
    with shop.running(app) as run:
        eventually(lambda: shop.stored_offsets == shop.produced and not is_paused(app))
        before = times_fired(admin)
        with primary_outage(shop, admin, ["find", "update"]):
            eventually(lambda: run.done() or (times_fired(admin) > before and is_paused(app)))
            assert not run.done()
        shop.produce(["new"])
        eventually(lambda: shop.stored_offsets == shop.produced)
    assert shop.effects == ["0", "1", "2", "new"]


def test_consumer_survives_a_broker_outage(
    open_shop: Callable[..., Shop], own_kafka: Broker
) -> None:
    shop = open_shop(own_kafka)
    app = shop.app()
    shop.add_insert_handler(app)
    shop.produce(range(3))
    with shop.running(app) as run:
        eventually(lambda: shop.stored_offsets == shop.produced)
        with own_kafka.pause():
            eventually(lambda: not app.partitions())  # the session has timed out
            assert not run.done()
        shop.produce(["new"])
        eventually(lambda: shop.stored_offsets == shop.produced)
    assert shop.effects == ["0", "1", "2", "new"]


def test_consumer_starts_during_a_failover(shop: Shop, admin: RawClient) -> None:
    app = shop.app()
    shop.add_insert_handler(app)
    shop.produce(range(3))
    shop.db.saferetry_records.drop()
    before = times_fired(admin)
    with primary_outage(shop, admin, ["createIndexes"], times=3):
        shop.consume(app)
    assert times_fired(admin) == before + 3
    assert shop.effects == ["0", "1", "2"]


def test_primary_outage_delays_an_assignment_without_stopping_the_run(
    shop: Shop, admin: RawClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    failed_lookups = []
    resolve = StartResolver.resolve

    def resolve_and_record(*args: Any) -> Any:
        try:
            return resolve(*args)
        except PyMongoError as exc:
            failed_lookups.append(exc)
            raise

    monkeypatch.setattr(StartResolver, "resolve", resolve_and_record)
    app = shop.app(handler_retry_ms=500, retry_ms=200)
    shop.add_insert_handler(app)
    shop.produce(range(3))
    with ExitStack() as stack:
        with primary_outage(shop, admin, ["find"]):
            run = stack.enter_context(shop.running(app))
            eventually(lambda: run.done() or len(failed_lookups) >= 2)
            assert not run.done()
            assert not app.partitions()
        eventually(lambda: shop.stored_offsets == shop.produced)
    assert shop.effects == ["0", "1", "2"]


def test_handler_that_returns_a_generator_is_rejected(shop: Shop) -> None:
    app = shop.app()

    @app.topic(shop.name)
    def handle(_message) -> Any:
        # Like a generator or coroutine function that is hidden behind another decorator.
        return (step for step in "steps")

    shop.produce(range(3))
    with pytest.raises(ConfigurationError, match="handle returned a generator"):
        shop.run(app)
    assert not shop.stored_offsets


def test_failure_to_store_the_offset_does_not_dead_letter_the_message(
    shop: Shop, admin: RawClient
) -> None:
    app = shop.app()
    shop.add_insert_handler(app, dead_letters=shop.dead)
    shop.produce(range(3))
    with (
        # The user lacks the privilege to write offsets.
        fail_command(admin, app_name=shop.name, commands=["update"], errorCode=UNAUTHORIZED),
        pytest.raises((SafeRetryError, OperationFailure)),
    ):
        shop.run(app)
    assert shop.all_dead_letters() == []


def test_buffered_messages_use_bounded_memory(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    size, count, limit = 900_000, 60, 16_000_000  # the topic holds three times the limit
    for _ in range(count // 10):
        shop.produce(["x" * size] * 10)
    fetchers = []
    start = Fetcher.start
    monkeypatch.setattr(Fetcher, "start", lambda self: (fetchers.append(self), start(self)))
    app = shop.app()
    release = threading.Event()
    offsets = []
    downloaded = []  # includes what librdkafka holds

    @app.topic(shop.name)
    def wait(message) -> None:
        release.wait(2 * PATIENCE)
        offsets.append(message.offset())

    def on_statistics(statistics: str) -> None:
        downloaded.append(json.loads(statistics)["rx_bytes"])

    with shop.running(app, stats_cb=on_statistics, **{"statistics.interval.ms": 100}):
        try:
            eventually(lambda: fetchers and fetchers[-1].partition.buffer.size >= limit)
            fetcher = fetchers[-1]
            buffer = fetcher.partition.buffer
            eventually(lambda: len(buffer) == count or not fetcher.is_fetching)
            reports = len(downloaded)
            eventually(lambda: len(downloaded) > reports + 5)
            assert buffer.size < 2 * limit
            assert limit <= downloaded[-1] < 2 * limit
        finally:
            release.set()
        eventually(lambda: shop.stored_offsets == shop.produced)
    assert offsets == list(range(count))


def test_partitions_reports_the_status_of_each_partition(shop: Shop) -> None:
    app = shop.app()
    started = threading.Event()
    release = threading.Event()
    assert app.partitions() == []

    @app.topic(shop.name)
    def wait(message) -> None:
        started.set()
        release.wait(PATIENCE)
        app.client[shop.db.name].effects.insert_one({"value": message.value().decode()})

    shop.produce(range(3))
    with shop.running(app):
        assert started.wait(PATIENCE)
        eventually(lambda: app.partitions()[0].lag)
        status = app.partitions()[0]
        assert (status.topic, status.partition) == (shop.name, 0)
        assert status.lag == status.end_offset - (status.offset or 0) > 0
        assert status.seconds_in_flight > 0
        assert not status.paused
        release.set()
        eventually(lambda: shop.stored_offsets == shop.produced)
