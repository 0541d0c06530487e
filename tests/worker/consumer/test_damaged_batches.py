"""A batch that is damaged on a broker's disk is neither applied nor skipped, by any reader."""

import re
import threading
from hashlib import sha256

import pytest
from confluent_kafka import TopicPartition

from saferetry._worker.consumer.admin.reading import read_first_messages
from saferetry._worker.kafka.config import KafkaConfig
from saferetry._worker.outbox.relay.reader import Reader
from saferetry._worker.outbox.relay.spans import Place, Span
from saferetry.errors import SafeRetryError
from tests.support import PATIENCE, eventually
from tests.support.broker import Broker
from tests.support.kafka_log import CODECS, KafkaLog
from tests.tools.cli.runner import run_cli
from tests.tools.cli.shop_commands import cli, fail, store_offset, text_of

__all__ = ["cli", "fail"]

pytestmark = [pytest.mark.apache_kafka, pytest.mark.xdist_group("damaged_batches")]

MODULE = "saferetry._worker.consumer.polling.failed_fetches"
QUICK_FETCHES = {"fetch.wait.max.ms": 10, "fetch.error.backoff.ms": 10}
BATCH = 10  # messages
# librdkafka can abort if it misreads the zeros in a header, so even a compressed batch is long.
AMOUNTS = [f"{sha256(bytes(n)).hexdigest()} pays {1000 + n}" for n in range(3 * BATCH)]


@pytest.fixture(scope="module")
def kafka():
    with Broker(dedicated=True) as broker:
        yield broker


@pytest.fixture
def log(shop):
    shop.produced[0] = len(AMOUNTS)
    return KafkaLog(shop.kafka, shop.name)


def fill(log, codec="gzip"):
    for start in range(0, len(AMOUNTS), BATCH):
        log.append_batch(AMOUNTS[start : start + BATCH], codec)


@pytest.fixture
def app(shop, monkeypatch):
    monkeypatch.setattr(f"{MODULE}._PAUSE", 0.02)
    monkeypatch.setattr("saferetry._worker.consumer.polling.consumer._FETCH_WARNING_INTERVAL", 0)
    app = shop.app()
    shop.add_insert_handler(app, dead_letters=shop.dead)
    return app


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(f"{MODULE}._PATIENCE", 0.2)


@pytest.fixture
def follow_advice(shop, mongod):
    """Runs the command with which an error ends."""

    def follow(error):
        (command,) = re.findall(r"`saferetry (.+?)`", str(error))
        uri = mongod.uri.replace("/?", f"/{shop.db.name}?")
        result = run_cli(*command.split(), "--uri", uri, "--kafka", shop.kafka.address, "--yes")
        assert result.exit_code == 0, text_of(result)

    return follow


def error_of_worker(shop, app):
    with pytest.raises(SafeRetryError, match="is damaged") as caught:
        shop.consume(app, **QUICK_FETCHES)
    return str(caught.value)


@pytest.mark.parametrize("codec", CODECS)
def test_the_worker_stops_at_a_batch_and_names_the_command_that_passes_it(
    shop, log, app, impatient, follow_advice, codec
):
    fill(log, codec)
    log.flip_bit(1)
    error = error_of_worker(shop, app)
    assert f"offsets 10 to 19 of {shop.name}/0" in error
    assert shop.effects == AMOUNTS[:10]

    follow_advice(error)
    shop.consume(app)
    assert shop.effects == AMOUNTS[:10] + AMOUNTS[20:]


def test_neighbours_are_given_up_one_by_one_up_to_the_end_of_the_log(
    shop, log, app, impatient, follow_advice
):
    fill(log)
    log.flip_bit(1)
    log.flip_bit(2)
    for offsets in ("10 to 19", "20 to 29"):
        error = error_of_worker(shop, app)
        assert offsets in error
        follow_advice(error)
    shop.produce(["new"])
    shop.consume(app)
    assert shop.effects == [*AMOUNTS[:10], "new"]


def test_the_worker_is_unready_until_the_batch_is_repaired(shop, log, app, monkeypatch):
    monkeypatch.setattr(f"{MODULE}._GRACE", 0.1)
    fill(log, "none")
    log.flip_bit(0)
    problem = f"{shop.name}/0 cannot be fetched: _BAD_MSG"
    with shop.running(app, **QUICK_FETCHES) as run:
        eventually(lambda: run.done() or shop.effects or problem in app.status().problems)
        assert shop.effects == []
        log.flip_bit(0)
        eventually(lambda: run.done() or (shop.stored_offsets == shop.produced and app.status()))
    assert shop.effects == AMOUNTS


def test_the_messages_before_the_batch_are_processed_before_a_seek_is_advised(
    shop, log, impatient, monkeypatch, caplog
):
    monkeypatch.setattr(f"{MODULE}._PAUSE", 0.1)
    monkeypatch.setattr("saferetry._worker.consumer.polling.consumer._FETCH_WARNING_INTERVAL", 0)
    fill(log)
    log.flip_bit(1)
    app, released = shop.app(), threading.Event()

    @app.topic(shop.name, max_batch_size=1)
    def wait(message):
        released.wait(PATIENCE)

    with pytest.raises(SafeRetryError, match="is damaged"), shop.running(app) as run:
        eventually(lambda: run.done() or app.stopping or caplog.text.count("_BAD_MSG") > 4)
        released.set()
        eventually(run.done)
    assert shop.stored_offsets == {0: 10}


def test_damage_to_a_processed_batch_stops_neither_the_worker_nor_status(
    shop, log, app, impatient, cli
):
    fill(log)
    shop.consume(app)
    log.flip_bit(2)
    shop.produce(["new"])
    assert not isinstance(cli(app, "status").exception, SafeRetryError)
    shop.consume(app, **QUICK_FETCHES)
    assert shop.effects == [*AMOUNTS, "new"]


def test_a_damaged_batch_does_not_hide_the_first_messages_of_other_partitions(open_shop):
    shop = open_shop(partitions=2)
    log = KafkaLog(shop.kafka, shop.name)
    fill(log, "none")
    log.flip_bit(0)
    shop.produce(["healthy"], partition=1)
    starts = [TopicPartition(shop.name, number, 0) for number in (0, 1)]
    found = read_first_messages(KafkaConfig(shop.name, shop.kafka.address), starts)
    assert [message.value() for message in found.values()] == [b"healthy"]


def test_the_check_can_be_turned_off(shop, log, app):
    fill(log, "none")
    log.flip_bit(0)
    shop.consume(app, **{"check.crcs": False})
    assert shop.effects[9].endswith("pays 9009")


def test_skip_goes_up_to_the_batch_and_no_further(shop, log, app, cli, follow_advice):
    fill(log, "none")
    log.flip_bit(1)
    store_offset(shop, 7)
    skip = (app, "skip", shop.name, "--partition", 0, "--yes", "--through")
    assert "offsets 10 to 19" in text_of(cli(*skip, 25))
    assert shop.stored_offsets == {0: 7}

    assert cli(*skip, 9).exit_code == 0
    follow_advice(cli(*skip, 25).exception)
    assert cli(*skip, 20).exit_code == 0
    letters = [letter.value().decode() for letter in shop.all_dead_letters()]
    assert letters == [*AMOUNTS[7:10], AMOUNTS[20]]


def test_a_redrive_stops_at_a_damaged_letter_and_works_on_a_copy_of_the_others(
    shop, app, cli, fail
):
    for _ in range(3):
        fail()
    first, _, last = shop.all_dead_letters()
    KafkaLog(shop.kafka, shop.dead).flip_bit(1)
    text = text_of(cli(app, "dead-letters redrive", "--yes"))
    assert f"offsets 1 to 1 of {shop.dead}/0 is damaged" in text
    assert "--dead-letter-topic NEW_TOPIC" in text
    assert shop.effects == []

    copy = f"{shop.dead}.copy"
    shop.kafka.create_topic(copy)
    for letter in (first, last):
        shop.kafka.produce(copy, letter.value(), key=letter.key(), headers=letter.headers())
    cli(app, "dead-letters redrive", "--yes", "--dead-letter-topic", copy)
    assert shop.effects == ["0", "2"]


def test_the_relay_takes_no_damaged_batch_for_a_message_that_has_arrived(shop, log):
    fill(log, "none")
    log.flip_bit(1)
    reader = Reader(KafkaConfig(shop.name, shop.kafka.address), "relay", lambda _error: None)
    spans = [Span(Place(shop.name, 0), first, first + 9, BATCH) for first in (0, 10, 20)]
    try:
        assert [visibility_of(span, reader) for span in spans] == [True, False, True]
    finally:
        reader.close()


def visibility_of(span, reader):
    """Ask until Kafka answers."""
    (answer,) = eventually(lambda: {reader.is_visible(span)} - {None})
    return answer
