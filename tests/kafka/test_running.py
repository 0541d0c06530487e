"""How a consumer starts, what it survives, and how it ends."""

from __future__ import annotations

import asyncio
import os
import resource
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import pytest
from pymongo.errors import OperationFailure

import saferetry
from saferetry import App
from saferetry.errors import ConfigurationError, SafeRetryError
from tests.conftest import RawClient
from tests.kafka.shop import Shop
from tests.support import Mongod, eventually, fail_command
from tests.support.broker import Broker

# What cannot work is said at the start


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"group.id": "another"}, "name the app 'another'"),
        ({"bootstrap.servers": "127.0.0.1:1"}, "127.0.0.1:1"),
    ],
)
def test_a_setting_that_cannot_work_is_named(
    shop: Shop, settings: dict[str, Any], words: str
) -> None:
    app = shop.app()
    shop.adding(app)
    with pytest.raises(SafeRetryError, match=words):
        shop.run(app, **settings)


def test_a_topic_that_does_not_exist_is_named(shop: Shop) -> None:
    app = shop.app()

    @app.topic("ordres")
    def handle(message: Any) -> None: ...

    with pytest.raises(ConfigurationError, match="'ordres'"):
        shop.run(app)


def test_dead_letters_whose_topic_does_not_exist_are_named_at_the_start(shop: Shop) -> None:
    app = shop.app()
    shop.adding(app, dead_letters="ordres.dead")
    with pytest.raises(ConfigurationError, match=r"'ordres\.dead'"):
        shop.run(app)


def test_a_server_without_transactions_is_refused_before_any_message_has_failed(
    shop: Shop, standalone: Mongod
) -> None:
    app = shop.app(standalone.uri)
    shop.adding(app, dead_letters=shop.dead)
    shop.produce(range(3))
    with pytest.raises(ConfigurationError, match="replica set"):
        shop.run(app)
    assert shop.dead_letters(1, timeout=2) == []


def test_an_app_without_a_client_or_a_topic_says_so(kafka: Broker, shop: Shop) -> None:
    with pytest.raises(ConfigurationError, match="@app.topic"):
        shop.run(shop.app())
    app = App(shop.name)

    @app.topic(shop.name)
    def handle(message: Any) -> None: ...

    with pytest.raises(ConfigurationError, match=r"set app\.client"):
        shop.run(app)


async def test_run_inside_a_running_loop_says_how_to_call_it(shop: Shop) -> None:
    app = shop.app()
    shop.adding(app)
    with pytest.raises(ConfigurationError, match=r"await asyncio\.to_thread\(app\.run"):
        shop.run(app)


# Handlers


async def test_coroutine_handlers_run_in_the_loop_of_the_service_that_runs_the_app(
    shop: Shop,
) -> None:
    app = shop.app(client=saferetry.AsyncMongoClient)
    await app.client.admin.command("ping")
    loops = set()

    @app.topic(shop.name, together=10)
    async def add(message: Any) -> None:
        loops.add(asyncio.get_running_loop())
        await app.client[shop.db.name].effects.insert_one({"value": message.value().decode()})

    shop.produce(range(30))
    await asyncio.to_thread(shop.consume, app)
    assert shop.effects == [str(number) for number in range(30)]
    assert loops == {asyncio.get_running_loop()}
    await app.client.close()


def test_coroutine_handlers_run_without_a_loop_of_the_users(shop: Shop) -> None:
    app = shop.app(client=saferetry.AsyncMongoClient)

    @app.topic(shop.name, batch=True)
    async def add(messages: list[Any]) -> None:
        await app.client[shop.db.name].effects.insert_many(
            [{"value": each.value().decode()} for each in messages]
        )

    shop.produce(range(30))
    shop.consume(app)
    assert shop.effects == [str(number) for number in range(30)]


def test_a_handler_that_hangs_ends_the_run_and_is_named(shop: Shop) -> None:
    app, ends = shop.app(), threading.Event()

    @app.topic(shop.name)
    def hang(message: Any) -> None:
        ends.wait(60)

    shop.produce(range(3))
    with pytest.raises(SafeRetryError, match=f"hang has been at {shop.name}/0 0"):
        shop.run(app, **{"max.poll.interval.ms": 3_000})
    ends.set()


def test_a_handler_that_calls_exit_ends_the_run(shop: Shop) -> None:
    app = shop.app()

    @app.topic(shop.name, dead_letters=shop.dead)
    def leave(message: Any) -> None:
        app.client[shop.db.name].effects.insert_one({"value": message.value().decode()})
        if message.offset() == 1:
            sys.exit("enough")

    shop.produce(range(3))
    began = time.monotonic()
    with pytest.raises(SystemExit, match="enough"):
        shop.run(app)
    assert shop.effects == ["0"]
    assert time.monotonic() - began < 4


# Ends


@pytest.mark.parametrize("number", [None, signal.SIGTERM, signal.SIGINT])
def test_a_run_ends_soon_and_the_next_one_goes_on_there(
    shop: Shop, number: signal.Signals | None
) -> None:
    app, seen = shop.app(), []

    @app.topic(shop.name, together=5)
    def add(message: Any) -> None:
        seen.append(message.offset())
        time.sleep(0.02)
        app.client[shop.db.name].effects.insert_one({"value": message.value().decode()})
        if message.offset() == 7:
            app.stop() if number is None else os.kill(os.getpid(), number)

    before = signal.getsignal(signal.SIGTERM)
    shop.produce(range(100))
    shop.run(app)
    assert len(seen) < 30
    assert signal.getsignal(signal.SIGTERM) is before
    shop.consume(app)
    assert seen == list(range(100))
    assert shop.effects == [str(number) for number in range(100)]


def test_stop_before_the_run_has_begun_to_poll_ends_it_too(shop: Shop) -> None:
    app = shop.app()
    shop.adding(app)
    for _ in range(3):
        with shop.running(app):
            pass


def test_a_silent_broker_does_not_hold_up_the_end_of_the_run(
    open_shop: Callable[..., Shop], own_kafka: Broker
) -> None:
    shop = open_shop(own_kafka)
    app = shop.app()
    shop.adding(app)
    shop.produce(range(3))
    with shop.running(app) as run:
        eventually(lambda: shop.progress == shop.produced)
        with own_kafka.pause():
            app.stop()
            eventually(run.done, 10)


# What it survives


def test_a_primary_that_is_away_for_longer_than_a_records_time_costs_no_message(
    shop: Shop, admin: RawClient
) -> None:
    app = shop.app(record_ms=500, retry_ms=200)
    shop.adding(app, dead_letters=shop.dead, together=5)
    shop.produce(range(50))
    with shop.running(app) as run:
        eventually(lambda: len(shop.effects) >= 5)
        for commands in (
            ["insert"],
            ["update"],
            ["find"],
            ["commitTransaction"],
            ["insert", "update", "find"],
        ):
            with fail_command(
                admin, app_name=shop.name, commands=commands, errorCode=10107, closeConnection=False
            ):
                time.sleep(1.5)
                assert not run.done()
            shop.produce(range(shop.produced[0], shop.produced[0] + 10))
        eventually(lambda: shop.progress == shop.produced, 30)
    assert shop.effects == [str(number) for number in range(100)]


def test_an_idle_consumer_survives_an_absent_primary(
    shop: Shop, admin: RawClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("saferetry._kafka.partition._CHECK", 0.1)
    app = shop.app(record_ms=500, retry_ms=200)
    shop.adding(app)
    shop.produce(range(3))
    with shop.running(app) as run:
        eventually(lambda: shop.progress == shop.produced)
        with fail_command(admin, app_name=shop.name, commands=["find", "update"], errorCode=10107):
            time.sleep(1)
            assert not run.done()
        shop.produce(["new"])
        eventually(lambda: shop.progress == shop.produced)
    assert shop.effects == ["0", "1", "2", "new"]


def test_a_broker_that_is_silent_for_a_while_costs_nothing(
    open_shop: Callable[..., Shop], own_kafka: Broker
) -> None:
    shop = open_shop(own_kafka)
    app = shop.app()
    shop.adding(app)
    shop.produce(range(3))
    with shop.running(app):
        eventually(lambda: shop.progress == shop.produced)
        with own_kafka.pause():
            time.sleep(4)
        shop.produce(["new"])
        eventually(lambda: shop.progress == shop.produced, 30)
    assert shop.effects == ["0", "1", "2", "new"]


def test_a_consumer_starts_while_the_primary_changes(shop: Shop, admin: RawClient) -> None:
    app = shop.app()
    shop.adding(app)
    shop.produce(range(3))
    shop.db.saferetry_records.drop()
    with fail_command(
        admin, app_name=shop.name, commands=["createIndexes"], errorCode=10107, times=3
    ):
        shop.consume(app)
    assert shop.effects == ["0", "1", "2"]


def test_an_absent_primary_holds_up_an_assignment_and_does_not_end_the_run(
    shop: Shop, admin: RawClient
) -> None:
    app = shop.app(record_ms=500, retry_ms=200)
    shop.adding(app)
    shop.produce(range(3))
    with ExitStack() as stack:
        with fail_command(admin, app_name=shop.name, commands=["find"], errorCode=10107):
            run = stack.enter_context(shop.running(app))
            time.sleep(4)
            assert not run.done()
        eventually(lambda: shop.progress == shop.produced)
    assert shop.effects == ["0", "1", "2"]


def test_a_handler_whose_work_has_not_begun_when_it_returns_is_refused(shop: Shop) -> None:
    app = shop.app()

    @app.topic(shop.name)
    def handle(_message: Any) -> Any:
        return (
            each for each in "steps"
        )  # as of a generator or a coroutine function behind another decorator

    shop.produce(range(3))
    with pytest.raises(ConfigurationError, match="handle returned a generator"):
        shop.run(app)
    assert not shop.progress


def test_errors_of_the_servers_are_never_the_messages_failure(shop: Shop, admin: RawClient) -> None:
    app = shop.app()
    shop.adding(app, dead_letters=shop.dead)
    shop.produce(range(3))
    with (
        fail_command(
            admin, app_name=shop.name, commands=["update"], errorCode=13
        ),  # no right to write the progress
        pytest.raises((SafeRetryError, OperationFailure)),
    ):
        shop.run(app)
    assert shop.dead_letters(1, timeout=2) == []


def test_what_is_polled_is_bounded_in_memory(open_shop: Callable[..., Shop]) -> None:
    shop = open_shop()
    for _ in range(30):
        shop.produce(["x" * 900_000] * 10)
    app, goes_on = shop.app(), threading.Event()

    @app.topic(shop.name)
    def wait(message: Any) -> None:
        goes_on.wait(30)

    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    with shop.running(app):
        time.sleep(4)
        used = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before
        goes_on.set()
    assert used < 200_000  # of 270,000 kB


def test_health_says_how_each_partition_is(shop: Shop) -> None:
    app, has_begun, goes_on = shop.app(), threading.Event(), threading.Event()
    assert app.health() == []

    @app.topic(shop.name)
    def wait(message: Any) -> None:
        has_begun.set()
        goes_on.wait(30)
        app.client[shop.db.name].effects.insert_one({"value": message.value().decode()})

    shop.produce(range(3))
    with shop.running(app):
        assert has_begun.wait(20)
        eventually(lambda: app.health()[0]["lag"] > 0)
        place = app.health()[0]
        assert place["partition"] == f"{shop.name}/0"
        assert place["at_work"] > 0
        assert not place["rests"]
        goes_on.set()
        eventually(lambda: shop.progress == shop.produced)
