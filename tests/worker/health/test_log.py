"""The log tells each thing that happens to a worker, and tells it once."""

import json
import logging

import pytest

from saferetry import events
from saferetry._tools.cli.logs import _JsonFormatter
from saferetry._worker.runtime.status import StatusReporter
from tests.support import eventually
from tests.support.shop import FAST_JOIN_SETTINGS
from tests.tools.cli.inspected import REFERENCE
from tests.tools.cli.runner import run_cli
from tests.tools.cli.shop_commands import async_app
from tests.tools.cli.status_reports import add_handler, produce

__all__ = ["async_app"]


@pytest.fixture
def lines(caplog):
    """Returns the messages that contain any of these words."""
    caplog.set_level(logging.INFO, "saferetry")
    return lambda *words: [each for each in caplog.messages if any(map(each.__contains__, words))]


@pytest.fixture
def kinds():
    """The kinds of the events that reach a listener."""
    heard = []
    stop = events.listen(lambda event: heard.append(event.kind))
    yield heard
    stop()


def test_an_assignment_a_pause_its_end_and_a_revocation(shop, app, lines, kinds):
    errors = [ConnectionError()]

    @app.topic(shop.name, retry_on=ConnectionError)
    def add(_message):
        if errors:
            raise errors.pop()

    produce(shop, "a")
    shop.consume(app)
    assert lines("assigned", "paused", "resumed", "gives up") == [
        f"{shop.name} is assigned {shop.name}/0 at offset 0",
        f"{shop.name}/0 is paused at offset 0: ConnectionError",
        f"{shop.name}/0 has resumed, and is at offset 1",
        f"{shop.name} gives up {shop.name}/0 at offset 1",
    ]
    assert kinds.count("paused") == 1


@pytest.mark.parametrize("kind", ["sync", "async"])
def test_a_worker_that_a_message_stops_gives_up_at_that_message(shop, lines, request, kind):
    app = shop.app() if kind == "sync" else request.getfixturevalue("async_app")

    def add(message):
        app.client[shop.db.name].effects.insert_one({"value": int(message.value())})

    async def add_async(message):
        await app.client[shop.db.name].effects.insert_one({"value": int(message.value())})

    app.topic(shop.name, max_batch_size=10)(add if kind == "sync" else add_async)
    shop.produce([0, 1, "two", 3])
    with pytest.raises(ValueError, match="two"):
        shop.consume(app)
    assert shop.effects == [0, 1]
    assert lines("assigned", "gives up") == [
        f"{shop.name} is assigned {shop.name}/0 at offset 0",
        f"{shop.name} gives up {shop.name}/0 at offset 2",
    ]


@pytest.mark.slow
def test_the_offsets_of_a_rebalance_enclose_the_messages_of_each_worker(shop, lines):
    name = f"{shop.name}.wide"
    shop.kafka.create_topic(name, 2)
    first, second = shop.app(), shop.app()
    for app in first, second:
        app.topic(name)(lambda _message: None)
    for partition in 0, 1:
        shop.kafka.produce_many(name, [b"order"] * 3, partition=partition)

    with shop.running(first):
        eventually(lambda: shop.stored_offsets == {0: 3, 1: 3})
        earlier = lines("is assigned")
        with shop.running(second):
            eventually(second.partitions)
            moved = f"{name}/{second.partitions()[0].partition} at offset 3"
            eventually(lambda: f"{shop.name} is assigned {moved}" in lines("is assigned"))
            assert f"{shop.name} gives up {moved}" in lines("gives up")
    for partition in 0, 1:
        assert f"{name}/{partition} at offset 0" in " ".join(earlier)


def test_an_outage_of_several_loops_has_one_recovery(lines, kinds, driven_clock):
    consumer = StatusReporter("shop", "run")
    relay = consumer.add_part("the relay")
    consumer.report("leader", "routine", grace=15)
    consumer.resolve("leader")
    consumer.report("cluster", "Kafka is down")
    relay.report("delivery", "the relay cannot send")
    driven_clock.sleep(90)
    consumer.resolve("cluster")
    assert lines("recovered") == []
    for _ in range(2):
        relay.resolve("delivery")
    assert lines("") == [
        "shop is not ready: Kafka is down",
        "shop is not ready: the relay cannot send",
        "shop has recovered after 90 s",
    ]
    assert kinds == ["unready", "unready"]


@pytest.mark.parametrize("formatter", [logging.Formatter(), _JsonFormatter()], ids=["text", "json"])
def test_an_errors_text_is_logged_once_escaped_and_bounded(
    shop, app, caplog, monkeypatch, kinds, formatter
):
    monkeypatch.setenv("SAFERETRY_ERROR_DETAILS", "true")
    text = "first\nforged " + "x" * 300_000

    @app.topic(shop.name, dead_letters=shop.dead)
    def add(_message):
        raise ValueError(text)

    produce(shop, "a")
    shop.consume(app)
    log = "\n".join(map(formatter.format, caplog.records))
    assert (log.count("forged"), log.count("\nforged"), kinds.count("failed")) == (1, 0, 1)
    assert len(log) < 20_000
    assert "raise ValueError(text)" in log
    (record,) = [each for each in caplog.records if each.exc_info]
    assert str(record.exc_info[1]) == text  # for error trackers


def test_a_worker_says_once_why_it_ends_and_what_to_do(shop, app, lines, kinds, monkeypatch):
    add_handler(shop, app)
    produce(shop, "bad")
    for name, value in FAST_JOIN_SETTINGS.items():
        monkeypatch.setenv(f"SAFERETRY_KAFKA_{name.replace('.', '_').upper()}", json.dumps(value))
    monkeypatch.delenv("SAFERETRY_KAFKA_LOG_LEVEL")
    assert run_cli("run", REFERENCE, "--kafka", shop.kafka.address).exit_code == 1
    failure, ending = lines("ValueError")
    assert f"failed at {shop.name}/0 offset 0" in failure
    assert "saferetry skip" in ending
    assert kinds.count("stopped") == 1
