"""The consumer with the groups, producers and topics that deployments have."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest
from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import OffsetSpec

from saferetry import App
from saferetry._worker.consumer.polling import static_member
from saferetry.errors import SafeRetryError
from tests.support import eventually
from tests.support.shop import Shop

pytestmark = pytest.mark.apache_kafka

TIMEOUT = 60  # seconds


def inserting_app(shop: Shop, **options: Any) -> App:
    app = shop.app()
    shop.add_insert_handler(app, **options)
    return app


def partitions_of(app: App) -> list[str]:
    return sorted(f"{status.topic}/{status.partition}" for status in app.partitions())


def wait_until_processed(shop: Shop) -> None:
    eventually(lambda: shop.stored_offsets == shop.produced, TIMEOUT)


def earliest_offset(shop: Shop) -> int:
    request = {TopicPartition(shop.name, 0): OffsetSpec.earliest()}
    (answer,) = shop.kafka.admin.list_offsets(request).values()
    return answer.result(TIMEOUT).offset


@pytest.fixture
def static(protocol: dict[str, Any]) -> Callable[[Shop, str], dict[str, Any]]:
    """A factory for the settings of a static member, whose session outlasts a restart."""

    def settings(shop: Shop, instance: str) -> dict[str, Any]:
        member = {**protocol, "group.instance.id": instance}
        if protocol["group.protocol"] == "classic":
            return {**member, "session.timeout.ms": 60_000}
        shop.set_group_timeouts(60_000)
        return member

    return settings


def test_partitions_move_as_members_join_and_leave(open_shop, protocol) -> None:
    shop = open_shop(partitions=2)
    if protocol["group.protocol"] == "consumer":
        shop.set_group_timeouts()
    first = inserting_app(shop)
    second = inserting_app(shop)

    def process(value: str) -> None:
        for partition in range(2):
            shop.produce([value], partition)
        wait_until_processed(shop)

    with shop.running(first, **protocol):
        process("alone")
        with shop.running(second, **protocol):
            eventually(lambda: len(first.partitions()) == len(second.partitions()) == 1, TIMEOUT)
            process("shared")
        process("left")
    assert shop.effects == ["alone", "alone", "shared", "shared", "left", "left"]


def test_static_member_keeps_its_partition_across_a_restart(open_shop, static) -> None:
    shop = open_shop(partitions=2)
    staying = inserting_app(shop)
    restarting = inserting_app(shop)
    with shop.running(staying, **static(shop, "a")):
        with shop.running(restarting, **static(shop, "b")):
            eventually(
                lambda: len(staying.partitions()) == len(restarting.partitions()) == 1, TIMEOUT
            )
            (owned,) = partitions_of(restarting)
            partition = int(owned.rpartition("/")[2])
            shop.produce(["before"], partition)
            wait_until_processed(shop)
        shop.produce(["kept for its owner"], partition)
        shop.produce(["other partition"], 1 - partition)
        eventually(lambda: "other partition" in shop.effects, TIMEOUT)
        with shop.running(restarting, **static(shop, "b")):
            wait_until_processed(shop)
            assert partitions_of(restarting) == [owned]
    assert shop.effects == ["before", "other partition", "kept for its owner"]


@pytest.mark.consumer_protocol
def test_static_member_waits_for_the_session_of_its_killed_predecessor(shop: Shop) -> None:
    member = {"group.protocol": "consumer", "group.instance.id": "a"}
    predecessor = """if True:
        import confluent_kafka, json, sys
        consumer = confluent_kafka.Consumer(json.loads(sys.argv[1]))
        consumer.subscribe([sys.argv[2]], on_assign=lambda *_: print("joined", flush=True))
        while True:
            consumer.poll(1)
    """
    settings = {**member, "bootstrap.servers": shop.kafka.address, "group.id": shop.name}
    command = [sys.executable, "-c", predecessor, json.dumps(settings), shop.name]
    app = inserting_app(shop)
    # It is killed only after a refusal, so that its session cannot expire before the test begins.
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "joined\n"
            with shop.running(app, **member) as run:
                eventually(lambda: run.done() or "instance" in str(app.status().problems), TIMEOUT)
                assert app.status().live
                process.kill()
                shop.produce(["after the crash"])
                wait_until_processed(shop)
                eventually(lambda: app.status().ready, TIMEOUT)
        finally:
            process.kill()
    assert shop.effects == ["after the crash"]


def test_one_of_two_members_with_the_same_instance_id_stops(shop, static, monkeypatch) -> None:
    monkeypatch.setattr(static_member, "MAX_WAIT", 0.5)
    first = inserting_app(shop)
    settings = static(shop, "a")
    with (
        pytest.raises(SafeRetryError, match="(?i)instance"),
        shop.running(first, **settings) as old,
    ):
        shop.produce(["before"])
        wait_until_processed(shop)
        with shop.running(inserting_app(shop), **settings) as new:
            eventually(lambda: old.done() or new.done(), TIMEOUT)
            shop.produce(["after"])
            wait_until_processed(shop)
    assert shop.effects == ["before", "after"]


@pytest.mark.parametrize("max_batch_size", [1, 10])
def test_only_committed_transactions_take_effect(shop: Shop, max_batch_size: int, caplog) -> None:
    producer = Producer({"bootstrap.servers": shop.kafka.address, "transactional.id": shop.name})
    producer.init_transactions(TIMEOUT)

    def begin(*values: str) -> None:
        producer.begin_transaction()
        for value in values:
            producer.produce(shop.name, value)
        assert producer.flush(TIMEOUT) == 0

    begin("aborted")
    producer.abort_transaction(TIMEOUT)
    begin("a", "b")
    producer.commit_transaction(TIMEOUT)
    begin("open, then aborted")
    shop.produce(["behind the open transaction"])
    app = inserting_app(shop, max_batch_size=max_batch_size)
    with shop.running(app):
        eventually(lambda: "b" in shop.effects, TIMEOUT)
    assert shop.effects == ["a", "b"]

    with shop.running(app):
        eventually(app.partitions, TIMEOUT)
        producer.abort_transaction(TIMEOUT)
        begin("c")
        producer.commit_transaction(TIMEOUT)
        eventually(lambda: "c" in shop.effects, TIMEOUT)
    assert shop.effects == ["a", "b", "behind the open transaction", "c"]
    assert "deleted" not in caplog.text


def test_consumer_resumes_at_an_offset_that_compaction_has_removed(shop: Shop, caplog) -> None:
    compact = {"cleanup.policy": "compact", "segment.ms": "1", "min.cleanable.dirty.ratio": "0"}
    shop.configure("topic", compact)
    app = inserting_app(shop)
    shop.kafka.produce(shop.name, b"a1", key=b"a")
    with shop.running(app):
        eventually(lambda: shop.effects, TIMEOUT)
    for value in (b"a2", b"b1", b"c1", b"a3", b"c2"):
        shop.kafka.produce(shop.name, value, key=value[:1])

    def is_compacted() -> bool:
        # The cleaner leaves the newest segment alone, so start another.
        shop.kafka.produce(shop.name, b"filler", key=b"filler")
        return [message.offset() for message in shop.read(shop.name, 3)] == [2, 4, 5]

    eventually(is_compacted, TIMEOUT)
    with shop.running(app):
        eventually(lambda: "filler" in shop.effects, TIMEOUT)
    assert [value for value in shop.effects if value != "filler"] == ["a1", "b1", "a3", "c2"]
    assert "deleted" not in caplog.text


def test_messages_that_expired_unprocessed_are_reported(shop: Shop, protocol, caplog) -> None:
    app = inserting_app(shop)
    shop.produce(["processed"])
    shop.consume(app, TIMEOUT, **protocol)
    shop.produce(["expired"] * 3)
    shop.configure("topic", {"retention.ms": "1"})
    eventually(lambda: earliest_offset(shop) == 4, TIMEOUT)
    shop.configure("topic", {"retention.ms": "-1"})
    with shop.running(app, **protocol):
        eventually(lambda: "3 messages were deleted before" in caplog.text, TIMEOUT)
        shop.produce(["new"])
        wait_until_processed(shop)
    assert shop.effects == ["processed", "new"]


@pytest.mark.parametrize("reset", ["earliest", "latest"])
def test_added_partition_is_read_from_its_first_message(shop: Shop, protocol, reset: str) -> None:
    settings = {**protocol, "auto.offset.reset": reset, "topic.metadata.refresh.interval.ms": 2000}
    app = inserting_app(shop)
    with shop.running(app, **settings):
        eventually(app.partitions, TIMEOUT)
        eventually(shop.db.saferetry_progress.find_one, TIMEOUT)
        shop.kafka.add_partitions(shop.name, total=2)
        shop.produce(["first", "second"], partition=1)
        wait_until_processed(shop)
    assert shop.effects == ["first", "second"]
