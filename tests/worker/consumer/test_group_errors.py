"""A failed answer from Kafka is unknown: the request is repeated, and nothing is guessed."""

from __future__ import annotations

import json
from typing import Any

import pytest
from confluent_kafka import OFFSET_INVALID, Consumer, KafkaError, KafkaException, TopicPartition

from saferetry.errors import SafeRetryError
from tests.support import eventually
from tests.support.group import TIMEOUT, committed_offset, group_client, numbers, use_consumer
from tests.support.shop import GROUP_PROTOCOLS, Shop

pytestmark = pytest.mark.apache_kafka


def move_offset(shop: Shop, offset: int) -> None:
    """Set the group's offset, as an admin tool does."""
    committed_offset(shop)  # waits for the coordinator
    with group_client(shop) as tool:
        tool.commit(offsets=[TopicPartition(shop.name, 0, offset)], asynchronous=False)


class FailedAnswer(TopicPartition):
    error = KafkaError(KafkaError.UNSTABLE_OFFSET_COMMIT)


def test_error_for_one_partition_is_not_read_as_no_offset(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    failures = [[FailedAnswer(shop.name, 0, OFFSET_INVALID)]]

    class Failing(Consumer):
        def committed(self, *args: Any, **kwargs: Any) -> Any:
            return failures.pop() if failures else super().committed(*args, **kwargs)

    use_consumer(monkeypatch, Failing)
    shop.produce(range(10))
    move_offset(shop, 6)
    app = shop.app()
    shop.add_insert_handler(app)
    shop.consume(app)
    assert shop.effects == numbers(6, 10)


@pytest.mark.parametrize(
    ("method", "code"),
    [
        ("committed", KafkaError.NOT_COORDINATOR),
        ("commit", KafkaError.REBALANCE_IN_PROGRESS),
        ("offsets_for_times", KafkaError.NOT_LEADER_FOR_PARTITION),
    ],
)
def test_refused_lookup_is_repeated(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, method: str, code: int
) -> None:
    errors = []

    def fail_once(consumer: Consumer, *args: Any, **kwargs: Any) -> Any:
        is_lookup = method != "commit" or kwargs.get("asynchronous") is False
        if errors and is_lookup:
            raise KafkaException(errors.pop())
        return getattr(Consumer, method)(consumer, *args, **kwargs)

    use_consumer(monkeypatch, type("Failing", (Consumer,), {method: fail_once}))
    errors.append(KafkaError(code))
    app = shop.app()
    shop.add_insert_handler(app)
    shop.produce(range(2))
    shop.consume(app)
    shop.produce(range(2, 10))
    move_offset(shop, 6)
    shop.consume(app)
    assert shop.effects == numbers(2) + numbers(6, 10)
    assert not errors


@pytest.mark.parametrize("stops", [False, True])
def test_refused_commit_is_sent_again(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, stops: bool
) -> None:
    oversized = ["x" * 5_000]  # the broker accepts 4 kB of metadata

    class Refused(Consumer):
        def commit(self, offsets: list[TopicPartition]) -> None:
            if oversized and offsets[0].offset == 3:
                offsets = [TopicPartition(shop.name, 0, 3, metadata=oversized.pop())]
            super().commit(offsets=offsets)

    use_consumer(monkeypatch, Refused)
    app = shop.app()
    shop.add_insert_handler(app)
    shop.produce(range(3))
    with shop.running(app):
        eventually(lambda: shop.stored_offsets == shop.produced, TIMEOUT)
        if stops:
            app.stop()
        eventually(lambda: committed_offset(shop) == 3, TIMEOUT)
    assert not oversized


def test_message_from_a_former_assignment_does_not_overtake_older_ones(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Reassigned(Consumer):
        """Loses and regains its partition just after `poll` has returned offset 5."""

        has_returned_five = False
        is_reassigned = False

        def subscribe(self, topics: list[str], **callbacks: Any) -> None:
            self.callbacks = callbacks
            super().subscribe(topics, **callbacks)

        def poll(self, timeout: float) -> Any:
            self.reassign_if_due()
            message = super().poll(timeout)
            if message is not None and message.offset() == 5:
                self.has_returned_five = True
            return message if self.has_returned_five else None

        def consume(self, *args: Any) -> Any:
            self.reassign_if_due()
            return super().consume(*args)

        def reassign_if_due(self) -> None:
            if self.has_returned_five and not self.is_reassigned:
                self.is_reassigned = True
                partitions = [TopicPartition(shop.name, 0)]
                self.callbacks["on_revoke"](self, partitions)
                self.incremental_unassign(partitions)
                self.callbacks["on_assign"](self, partitions)

    use_consumer(monkeypatch, Reassigned)
    app = shop.app()
    shop.add_insert_handler(app)
    shop.produce(range(10))
    shop.consume(app)
    assert shop.effects == numbers(10)


def test_lost_stored_offset_stops_the_next_run_too(shop: Shop) -> None:
    app = shop.app()
    shop.add_insert_handler(app)
    shop.produce(range(3))
    with pytest.raises(SafeRetryError, match="no stored offset"), shop.running(app) as run:
        eventually(lambda: committed_offset(shop) == 3, TIMEOUT)
        shop.db.saferetry_progress.drop()
        shop.produce(["new"])
        eventually(run.done, TIMEOUT)
    with pytest.raises(SafeRetryError, match="no stored offset"):
        shop.consume(app)


@pytest.mark.parametrize("protocol", GROUP_PROTOCOLS)
def test_users_callbacks_hear_from_the_consumer(shop: Shop, protocol: str) -> None:
    commits = []
    statistics = []
    settings = {
        "group.protocol": protocol,
        "on_commit": lambda _error, offsets: commits.append(offsets[0].offset),
        "stats_cb": lambda text: statistics.append(json.loads(text)["type"]),
        "statistics.interval.ms": 1_500,
    }
    app = shop.app()
    shop.add_insert_handler(app, dead_letters=shop.dead)
    shop.produce(range(3))
    with shop.running(app, **settings) as run:
        eventually(lambda: run.done() or (3 in commits and statistics), TIMEOUT)
    assert set(statistics) == {"consumer"}
