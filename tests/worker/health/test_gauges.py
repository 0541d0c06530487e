"""The gauges follow the stored state, whichever process has caused it."""

import datetime as dt
import threading
import time

import pytest
from bson import Timestamp
from confluent_kafka import KafkaError, KafkaException, Producer, TopicPartition
from pymongo.server_api import ServerApi

from saferetry import App, MongoClient
from saferetry._worker.consumer.offsets.in_flight import note_in_flight
from saferetry.errors import SafeRetryError
from tests.support import PATIENCE, eventually, fail_command
from tests.support.profiler import BALLAST, PAST, excess, profiled
from tests.tools.cli.inspected import REFERENCE
from tests.tools.cli.runner import run_cli
from tests.tools.cli.status_reports import add_handler, paste, produce, status

pytestmark = pytest.mark.extended


def letters(gauge, shop):
    return [gauge("dead_letters", topic=shop.name, state=each) for each in ("waiting", "lost")]


def test_the_next_release_reports_the_letters_until_they_are_gone(
    shop, gauge, mongod, database, expose, caplog
):
    bad = shop.app()
    add_handler(shop, bad, dead_letters=shop.dead, max_consecutive_failures=3)
    produce(shop, "bad", "bad", "bad")
    with pytest.raises(SafeRetryError, match="in a row"):
        shop.run(bad)
    assert letters(gauge, shop) == [None, None]

    with MongoClient(mongod.uri, server_api=ServerApi("1", strict=True)) as client:
        good = expose(App(shop.name, client, database=database.name))
        add_handler(shop, good, dead_letters=shop.dead).clear()
        with shop.running(good):
            eventually(lambda: letters(gauge, shop) == [2, 0] and shop.effects)
            assert gauge("problems", kind="dead_letters") == 1
            paste(status(shop)["problems"]["dead_letters"])
            eventually(lambda: letters(gauge, shop) == [0, 0])
            assert gauge("problems", kind="dead_letters") == 0
    assert "cannot add the index" not in caplog.text


@pytest.mark.apache_kafka
def test_a_letter_that_retention_has_deleted_is_lost(shop, app, gauge):
    add_handler(shop, app, dead_letters=shop.dead)
    produce(shop, "bad", "bad", "bad")
    with shop.running(app):
        eventually(lambda: letters(gauge, shop) == [3, 0])
        for deletion in shop.kafka.admin.delete_records([TopicPartition(shop.dead, 0, 1)]).values():
            deletion.result(PATIENCE)
        eventually(lambda: letters(gauge, shop) == [2, 1])
    (topic,) = status(shop)["topics"]
    assert (topic["dead_letters"], topic["lost_letters"]) == (2, [f"{shop.name}/0/0"])


def test_a_skipped_message_is_reported_although_its_handler_has_no_dead_letters(shop, app):
    refused = add_handler(shop, app)
    produce(shop, "bad")
    with pytest.raises(ValueError, match="bad"):
        shop.run(app)
    where = ("--dead-letter-topic", shop.dead, "--kafka", shop.kafka.address, "--yes")
    run_cli("skip", REFERENCE, shop.name, "--partition", "0", "--through", "0", *where)
    refused.clear()
    paste(status(shop)["problems"]["dead_letters"])
    assert (shop.effects, status(shop)["problems"]) == (["bad"], {})


def test_the_time_in_flight_outlives_the_process(shop, gauge, database, expose, monkeypatch):
    monkeypatch.setattr("saferetry._worker.consumer.polling.slow_messages._SLOW_AFTER", 0.1)
    released = threading.Event()

    def start_process():
        app = expose(shop.app())
        app.topic(shop.name, dead_letters=shop.dead)(lambda _message: released.wait(PATIENCE))
        return shop.running(app, shutdown_timeout=0.1)

    def seconds():
        return gauge("consumer_in_flight_seconds", topic=shop.name, partition="0")

    def note_and_tell(*arguments):
        yield from note_in_flight(*arguments)
        has_noted.set()

    has_noted = threading.Event()
    offsets = database.saferetry_progress
    an_hour_ago = dt.datetime.now(dt.UTC) - dt.timedelta(hours=1)
    producer = Producer({"bootstrap.servers": shop.kafka.address})
    producer.produce(shop.name, b"hangs", timestamp=int(1000 * (time.time() - 1800)))
    assert producer.flush(PATIENCE) == 0
    try:
        with start_process():
            eventually(lambda: offsets.find_one({"in_flight": {"$exists": True}}))
            assert seconds() > 0
        assert status(shop)["problems"] == {}  # it is only slow so far
        offsets.update_one({"row": 0}, {"$set": {"in_flight.0.since": an_hour_ago}})
        monkeypatch.setattr(
            "saferetry._worker.consumer.polling.slow_messages.note_in_flight", note_and_tell
        )
        with start_process():
            assert has_noted.wait(PATIENCE)  # this process has found the message slow too
            assert "message_stuck" in status(shop)["problems"]
            eventually(lambda: (seconds() or 0) >= 3600)
            report = status(shop)
            assert report["topics"][0]["partitions"][0]["oldest"] >= 1800
            assert gauge("problems", kind="message_stuck") == 1
            paste(report["problems"]["message_stuck"])
            eventually(lambda: gauge("problems", kind="message_stuck") == 0)
    finally:
        released.set()
    run_cli("seek", REFERENCE, shop.name, "--from", "0", "--kafka", shop.kafka.address, "--yes")
    assert status(shop)["problems"] == {}  # that delivery has not begun


def test_a_call_of_an_unknown_function_is_reported_by_a_worker_without_topics(app, gauge, database):
    app.after_commit(name="send_mail")(lambda: None)
    call = {"app": app.name, "call": "mail", "ts": Timestamp(1, 1), "due": PAST}
    database.saferetry_outbox.insert_one(call)
    worker = threading.Thread(target=app.run)
    worker.start()
    try:
        eventually(lambda: gauge("problems", kind="unknown_calls") == 1)
        database.saferetry_outbox.delete_many({})
        eventually(lambda: gauge("problems", kind="unknown_calls") == 0)
    finally:
        app.stop()
        worker.join()


def test_a_failed_sample_leaves_no_old_values_and_the_run_goes_on(
    shop, app, gauge, admin, database, caplog
):
    def is_reported():
        return gauge("problems", kind="unknown_calls") is not None

    app.after_commit(lambda: None)
    with shop.running(app):
        eventually(is_reported)
        with fail_command(admin, app_name=shop.name, commands=["find"], errorCode=8000):
            eventually(lambda: not is_reported())
        eventually(is_reported)
        assert "the gauges are not updated" not in caplog.text

        database.saferetry_redriven.insert_one({"_id": "edited", "at": None})
        eventually(lambda: "the gauges are not updated: TypeError" in caplog.text)
        assert not is_reported()
        database.saferetry_redriven.delete_many({})
        eventually(is_reported)


def test_letters_still_count_as_waiting_while_kafka_cannot_be_asked(shop, app, gauge, monkeypatch):
    def refuse(*_):
        raise KafkaException(KafkaError(KafkaError.TOPIC_AUTHORIZATION_FAILED))

    monkeypatch.setattr("saferetry._worker.kafka.cluster.log_ranges", refuse)
    add_handler(shop, app, dead_letters=shop.dead)
    produce(shop, "bad")
    with shop.running(app):
        eventually(lambda: shop.db.saferetry_progress.find_one({"next": 1, "dead": None}))
        eventually(lambda: letters(gauge, shop) == [1, 0])


def test_a_sample_reads_no_letter_that_has_been_dealt_with(shop, app, gauge, database):
    add_handler(shop, app, dead_letters=shop.dead)
    # Without the index, as release 0.3 has left them.
    database.saferetry_redriven.insert_many(
        {"_id": {"app": app.name, "origin": f"{shop.name}/0/0", "digest": str(each)}, "at": PAST}
        for each in range(BALLAST)
    )
    database.saferetry_progress.insert_many(
        {"_id": {"app": "other", "topic": shop.name, "id": "", "partition": each}, "next": 0}
        for each in range(BALLAST)
    )
    produce(shop, "bad")
    with profiled(database) as operations, shop.running(app):
        eventually(lambda: letters(gauge, shop) == [1, 0])
    samples = [each for each in operations if each["command"].get("filter") == {"at": None}]
    assert max(each["docsExamined"] for each in samples) == 1
    assert excess(operations, "docsExamined", "keysExamined") == []
