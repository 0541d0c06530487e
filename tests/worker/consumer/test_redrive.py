"""`saferetry dead-letters list` and `redrive`."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path
from unittest import mock

import pytest
from confluent_kafka import KafkaError, Message

from saferetry._worker.consumer.admin.reading import read_topic
from saferetry._worker.consumer.admin.redrive import LetterFilter
from saferetry._worker.consumer.admin.seek import positions, set_offsets
from saferetry._worker.consumer.offsets.letter_state import RedriveState
from saferetry._worker.consumer.processing.dead_letters import letter_headers, parse_letter
from saferetry._worker.kafka import clients
from saferetry._worker.kafka.config import KafkaConfig
from saferetry.errors import SafeRetryError
from tests.support.failpoints import fail_command
from tests.worker.consumer.dead_letters import (
    add_failing_handler,
    fail_all,
    open_queue,
    write_letter_of_0_2,
)

pytestmark = pytest.mark.slow  # starts many processes


@pytest.fixture
def command(shop, mongod):
    def run(verb, *options, app="sync_app", **environment):
        program = [sys.executable, "-c", "from saferetry._tools.cli.main import main; main()"]
        target = [f"tests.worker.consumer.fixed_service:{app}", "--kafka", shop.kafka.address]
        environment.update(SHOP_NAME=shop.name, SHOP_DATABASE=shop.db.name, SHOP_URI=mongod.uri)
        return subprocess.run(
            [*program, "dead-letters", verb, *target, *options],
            cwd=Path(__file__).parents[3],
            env={**os.environ, **environment},
            input="n\n",
            capture_output=True,
            text=True,
            check=False,
        )

    return run


@pytest.mark.timeout(300)
def test_killed_and_repeated_redrive_applies_each_message_once(shop, command):
    shop.produce([0, 1, "malformed", 3])
    app = shop.app()
    add_failing_handler(shop, app, {0, 1, 2, 3})
    shop.consume(app)
    assert len(shop.dead_letters(4, timeout=60)) == 4
    write_letter_of_0_2(shop, 1, error="unknown")

    assert command("redrive", "--yes", SHOP_KILL_AT="1").returncode == -signal.SIGKILL
    assert shop.effects == [0]
    repeated = command("redrive", "--yes", app="async_app")
    assert repeated.stdout == "2 redriven, 1 failed again\n", repeated.stderr
    assert repeated.returncode == 1
    assert f"{shop.name}/0 offset 2: ValueError" in repeated.stderr
    assert repeated.stderr.count("offset 2") == 1
    assert shop.effects == [0, 1, 3]

    listed = map(json.loads, command("list", "--json").stdout.splitlines())
    assert [each["state"] for each in listed] == ["redriven", "redriven", "waiting", "redriven"]
    shop.produce(["end"])
    assert shop.read(shop.name, 5, timeout=60)[-1].value() == b"end"


@pytest.mark.timeout(300)
def test_redrive_that_is_killed_in_a_batch_applies_each_message_once(shop, command):
    for offset in range(7):
        write_letter_of_0_2(shop, offset)
    options = ("redrive", "--yes", "--include-unverified")
    killed = command(*options, SHOP_KILL_AT="5", SHOP_BATCH_SIZE="8")
    assert killed.returncode == -signal.SIGKILL
    done = len(shop.effects)  # a slow machine ends its batches earlier
    assert shop.db.saferetry_redriven.count_documents({"at": {"$ne": None}}) == done <= 5
    assert command(*options, SHOP_BATCH_SIZE="8").stdout == f"{7 - done} redriven, 0 failed again\n"
    assert shop.effects == list(range(7))
    assert shop.db.total.find_one()["count"] == 7


def test_dry_run_and_declined_confirmation_change_nothing(shop, command):
    write_letter_of_0_2(shop, 0)
    write_letter_of_0_2(shop, 1, error="KeyError")
    write_letter_of_0_2(shop, 2, app="another")
    shop.kafka.produce(shop.dead, b"no letter")
    dry_run = command(
        "redrive",
        "--dry-run",
        "--yes",
        "--include-unverified",
        "--error",
        "KeyError",
        "--since",
        "2020-01-01",
    )
    first_words = [line.split()[0] for line in dry_run.stdout.splitlines()]
    assert first_words == ["ORIGIN", f"{shop.name}/0/1", "KeyError"]
    assert "1 unverified; ignored 2" in dry_run.stderr
    assert (
        "Redrive the 2 waiting or unverified?" in command("redrive", "--include-unverified").stderr
    )
    assert shop.db.list_collection_names() == ["saferetry_progress"]


def test_message_ahead_of_a_rewound_offset_is_left_to_the_consumer(shop, command):
    write_letter_of_0_2(shop, 0)
    write_letter_of_0_2(shop, 1)
    shop.db.saferetry_progress.update_one({}, {"$set": {"next": 1}})
    assert "1 unverified, 1 ahead" in command("redrive", "--yes", "--include-unverified").stderr
    assert shop.effects == [0]


@pytest.mark.parametrize("cause", ["seek", "backup"])
def test_message_that_was_reprocessed_successfully_is_not_redriven(shop, command, cause):
    shop.produce([0])
    fail_all(shop)
    collections = (shop.db.saferetry_progress, shop.db.saferetry_redriven)
    backup = {collection: list(collection.find()) for collection in collections}
    shop.produce([1, 2])
    fail_all(shop)
    if cause == "seek":
        kafka = {"bootstrap.servers": shop.kafka.address}
        [position] = positions(shop.app().client, shop.db.name, shop.name, shop.name, kafka)
        set_offsets({position: 1}, shop.name, kafka)
    else:
        for collection, documents in backup.items():
            collection.delete_many({})
            for document in documents:
                collection.insert_one(document)
    shop.produce([3])
    app = shop.app()
    add_failing_handler(shop, app, {2})
    shop.consume(app)

    result = command("redrive", "--yes")
    assert shop.effects == ["1", "3", 0, 2]
    assert "2 waiting, 1 unverified" in result.stderr


def test_overtaken_redrive_does_not_commit(shop):
    write_letter_of_0_2(shop, 0)
    app = shop.app()
    overtakers = [lambda: list(queue.redrive(entries))]

    @app.topic(shop.name)
    def add(message):
        if overtakers:
            pool.submit(overtakers.pop()).result()
        app.client[shop.db.name].effects.insert_one({"value": "once"})

    queue = open_queue(shop, app)
    entries = list(queue.scan(LetterFilter()))
    with ThreadPoolExecutor(1) as pool:
        assert list(queue.redrive(entries)) == [True]
    assert shop.effects == ["once"]


@pytest.mark.parametrize("transaction", [True, False])
def test_letters_of_a_recreated_topic_each_run_once_even_without_writes(shop, transaction):
    write_letter_of_0_2(shop, 0, value=b"old")
    write_letter_of_0_2(shop, 0, value=b"new")
    app = shop.app()
    seen = []

    @app.topic(shop.name, transaction=transaction)
    def notify(message):
        seen.append(message.value())

    queue = open_queue(shop, app)
    assert all(queue.redrive(2 * list(queue.scan(LetterFilter()))))
    assert seen == [b"old", b"new"]


def test_infrastructure_error_stops_the_redrive(shop, admin):
    write_letter_of_0_2(shop, 0)
    app = shop.app()
    shop.add_insert_handler(app)
    queue = open_queue(shop, app)
    full_disk = fail_command(admin, app_name=shop.name, commands=["insert"], errorCode=14031)
    with full_disk, pytest.raises(SafeRetryError, match="not at fault"):
        list(queue.redrive(queue.scan(LetterFilter())))
    assert [entry.state for entry in queue.scan(LetterFilter())] == [RedriveState.UNVERIFIED]


@pytest.mark.apache_kafka
def test_missing_topic_is_not_reported_as_empty(shop):
    assert list(open_queue(shop, shop.app()).scan(LetterFilter())) == []
    with pytest.raises(SafeRetryError, match="cannot read the topic"):
        list(open_queue(shop, shop.app(), f"{shop.name}.missing").scan(LetterFilter()))


def test_topic_whose_leader_stays_away_is_not_reported_as_empty(monkeypatch, driven_clock):
    def poll(_timeout):
        driven_clock.advance(10)
        return Message(error=KafkaError(KafkaError.LEADER_NOT_AVAILABLE))

    reader = mock.Mock(poll=poll)
    reader.list_topics.return_value.topics = {"dead": mock.Mock(error=None, partitions=[0])}
    monkeypatch.setattr(clients, "dead_letter_reader", lambda _config: reader)
    with pytest.raises(SafeRetryError, match="'dead': a partition's leader does not answer"):
        list(read_topic(KafkaConfig("shop", "127.0.0.1:1"), "dead"))


def round_trip(message):
    headers = letter_headers("shop", message, KeyError())
    return parse_letter(Message("dead", 0, 0, message.key(), message.value(), headers))


@pytest.mark.parametrize("headers", [None, [("a", None), ("saferetry-origin", b"earlier/0/0")]])
def test_message_is_restored_from_its_letter(headers):
    message = Message("orders", 1, 2**40, b"key", None, headers, timestamp=(1, 5000))
    restored = round_trip(message).message
    for name in ("topic", "partition", "offset", "key", "value", "headers", "timestamp"):
        assert getattr(restored, name)() == getattr(message, name)()


@pytest.mark.parametrize(
    ("criteria", "expected"),
    [
        ({"origins": ["other", "orders"]}, True),
        ({"origins": ["orders/1/23"]}, True),
        ({"origins": ["orders/1/2"]}, False),
        ({"origins": ["orders/1"], "errors": ["ValueError"]}, False),
        ({"since": datetime.fromtimestamp(5, UTC)}, True),
        ({"since": datetime.fromtimestamp(6, UTC)}, False),
        ({"until": datetime.fromtimestamp(5, UTC)}, False),
    ],
)
def test_filters(criteria, expected):
    letter = round_trip(Message("orders", 1, 23, timestamp=(1, 5000)))
    assert LetterFilter(**criteria).matches(letter) is expected
