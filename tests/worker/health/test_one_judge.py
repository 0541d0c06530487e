"""`status` reports what makes `run` refuse, and `doctor` agrees with `status`."""

import re
import shlex
from itertools import chain, repeat
from unittest.mock import DEFAULT, Mock

import pytest
from confluent_kafka import KafkaError, KafkaException

from saferetry._tools.cli.doctor import examine
from saferetry._worker.kafka import clients
from saferetry.errors import SafeRetryError
from tests.support import eventually
from tests.support.group import committed_offset
from tests.tools.cli.inspected import REFERENCE
from tests.tools.cli.runner import run_cli
from tests.tools.cli.status_reports import add_handler, paste, produce, status
from tests.worker.consumer.offsets import present_as

__all__ = ["present_as"]


def seeks_in(text):
    return re.findall(r"--partition (\d+) --from (\w+)", str(text))


def refusal_of(shop, app, **options):
    with pytest.raises(SafeRetryError) as caught, shop.running(app, **options) as run:
        eventually(run.done)
    return caught.value


@pytest.mark.apache_kafka  # the embedded broker drops the metadata of commits
def test_a_restore_from_before_a_partition_was_added(shop, app, database):
    add_handler(shop, app)
    produce(shop, "a")
    shop.consume(app)
    backup = {name: database[name].find().to_list() for name in ("saferetry_progress", "effects")}
    shop.kafka.add_partitions(shop.name, 2)
    produce(shop, "b", "c", partition=1)
    shop.consume(app)
    for name, documents in backup.items():
        database[name].delete_many({})
        database[name].insert_many(documents)

    ((kind, problem),) = status(shop)["problems"].items()
    assert kind == "offset_missing"
    assert seeks_in(problem) == seeks_in(refusal_of(shop, app)) == [("1", "earliest")]
    paste(problem)
    assert status(shop)["problems"] == {}
    shop.consume(app)
    assert shop.effects == ["a", "b", "c"]


@pytest.mark.apache_kafka  # the embedded broker drops the metadata of commits
def test_offsets_that_are_gone_altogether_leave_the_operator_a_choice(shop, app, database):
    add_handler(shop, app)
    produce(shop, "a")
    shop.consume(app)
    assert committed_offset(shop) == 1
    database.saferetry_progress.delete_many({})
    problem = status(shop)["problems"]["offset_missing"]
    assert seeks_in(problem) == [("0", "committed"), ("0", "earliest")]
    run_cli(*shlex.split(problem["remedies"][0]["command"])[1:], "--yes")
    assert (status(shop)["problems"], shop.stored_offsets) == ({}, {0: 1})


@pytest.mark.apache_kafka  # the embedded broker drops the metadata of commits
def test_a_restore_from_before_a_failover_is_not_told_to_start_over(
    shop, app, database, present_as
):
    add_handler(shop, app)
    present_as("mirror")
    produce(shop, "a")
    shop.consume(app)
    stored = database.saferetry_progress.find_one_and_delete({"next": 1})
    former = {**stored, "_id": {**stored["_id"], "id": "first"}, "cluster": "first"}
    database.saferetry_progress.insert_one(former)
    assert seeks_in(status(shop)["problems"]["other_cluster"]) == [("0", "OFFSET")]


def test_a_start_that_the_settings_leave_open(shop, app, monkeypatch):
    add_handler(shop, app)
    monkeypatch.setenv("SAFERETRY_KAFKA_AUTO_OFFSET_RESET", "error")
    problem = status(shop)["problems"]["offset_required"]
    assert seeks_in(problem) == seeks_in(refusal_of(shop, app, **{"auto.offset.reset": "error"}))
    paste(problem)
    assert status(shop)["problems"] == {}


def test_a_coordinator_that_is_starting_hides_no_problem(shop, app, monkeypatch):
    add_handler(shop, app)
    monkeypatch.setenv("SAFERETRY_KAFKA_AUTO_OFFSET_RESET", "error")
    offsets_client = clients.offsets_client

    def client_of_a_new_cluster(*arguments):
        consumer = Mock(wraps=offsets_client(*arguments))
        not_ready = KafkaException(KafkaError(KafkaError.NOT_COORDINATOR))
        consumer.committed.side_effect = chain([not_ready], repeat(DEFAULT))
        return consumer

    monkeypatch.setattr(clients, "offsets_client", client_of_a_new_cluster)
    assert list(status(shop)["problems"]) == ["offset_required", "no_offsets"]


def test_a_missing_dead_letter_topic(shop, app):
    add_handler(shop, app, dead_letters=f"{shop.name}.missing")
    assert ".missing" in str(refusal_of(shop, app))
    assert ".missing" in status(shop)["problems"]["kafka_unknown"]["summary"]


def test_a_setting_that_the_relay_refuses(shop, app, monkeypatch):
    monkeypatch.setenv("SAFERETRY_KAFKA_COMPRESSION_TYPE", "strong")
    assert "strong" in status(shop)["problems"]["kafka_unknown"]["summary"]


@pytest.mark.apache_kafka  # the embedded broker has no topic IDs
def test_an_offset_that_no_longer_counts_does_not_hold_a_failed_message(shop, app, database):
    add_handler(shop, app, dead_letters=shop.dead)
    produce(shop, "bad")
    shop.consume(app)
    stored = database.saferetry_progress.find_one({"next": 1})
    database.saferetry_progress.insert_one({"_id": {**stored["_id"], "id": ""}, "next": 0})
    assert list(status(shop)["problems"]) == ["dead_letters"]


def test_doctor_and_status_find_the_same_problems(shop, app, mongod):
    def compare():
        summaries = [each["summary"] for each in status(shop)["problems"].values()]
        findings = examine(mongod.uri.replace("/?", f"/{shop.db.name}?"))
        wrong = [each.found for each in findings if each.is_wrong]
        assert wrong == [f"{app.name}: {summary}" for summary in summaries]
        return len(wrong)

    add_handler(shop, app, dead_letters=shop.dead, max_consecutive_failures=2)
    produce(shop, "bad", "bad")
    refusal_of(shop, app)
    assert compare() == 2
    # The streak is still at its limit, but has no unprocessed message.
    options = ("--kafka", shop.kafka.address, "--yes")
    run_cli("seek", REFERENCE, shop.name, "--from", "latest", *options)
    run_cli("dead-letters", "discard", REFERENCE, "--all", *options)
    assert compare() == 1
