"""Where a partition begins: what Kafka says, and what MongoDB knows, row by row."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from saferetry.errors import SafeRetryError
from tests.conftest import RawClient
from tests.kafka.shop import Shop
from tests.support import eventually, fail_command


class Mock:
    """librdkafka's own mock of a broker. It keeps what is said with an offset, which the lab's broker forgets."""

    def __init__(self) -> None:
        self._producer = Producer(
            {"bootstrap.servers": "none", "test.mock.num.brokers": 1, "log_level": 0}
        )
        broker = next(iter(self._producer.list_topics(timeout=5).brokers.values()))
        self.address = f"{broker.host}:{broker.port}"

    def create_topic(self, name: str, partitions: int = 1) -> None:
        """Do nothing: each topic is there, with four partitions."""

    def produce_many(self, topic: str, values: list[bytes], *, partition: int) -> None:
        for value in values:
            self._producer.produce(topic, value, partition=partition)
        assert self._producer.flush(10) == 0


@pytest.fixture
def faithful(open_shop: Callable[..., Shop], monkeypatch: pytest.MonkeyPatch) -> Shop:
    """A shop on a broker that keeps what is said with an offset."""
    for module in ("consumer", "assignment"):
        monkeypatch.setattr(
            f"saferetry._kafka.{module}.describe",
            lambda _kafka, topics: ("mock", dict.fromkeys(topics, "first")),
        )
    monkeypatch.setattr(
        "tests.kafka.shop.QUICK",
        {"session.timeout.ms": 6_000, "heartbeat.interval.ms": 500, "log_level": 0},
    )
    shop = open_shop(Mock())
    shop.produce(range(10))
    return shop


def say(shop: Shop, offset: int, metadata: str) -> None:
    """Commit an offset for the group, as a tool or another consumer does."""
    tool = Consumer(
        {"bootstrap.servers": shop.kafka.address, "group.id": shop.name, "log_level": 0}
    )
    tool.commit(
        offsets=[TopicPartition(shop.name, 0, offset, metadata=metadata)], asynchronous=False
    )
    tool.close()


def know(shop: Shop, offset: int, topic_id: str = "first") -> None:
    """Let MongoDB know that the messages before this offset are done."""
    place = {"app": shop.name, "topic": shop.name, "id": topic_id, "partition": 0}
    shop.db.saferetry_progress.insert_one(
        {"_id": place, "next": offset, "failures": 0, "cluster": "mock"}
    )


OURS, OLDER, TOOL = "saferetry first", "saferetry an older topic", ""


@pytest.mark.parametrize(
    ("known", "said", "first", "warning"),
    [
        pytest.param(
            None, (6, TOOL), 6, "6", id="a group that another consumer has brought so far"
        ),
        pytest.param(
            None, (6, OLDER), 0, "", id="an offset of a topic that was deleted and made anew"
        ),
        pytest.param(4, None, 4, "", id="offsets that Kafka has forgotten"),
        pytest.param(4, (4, TOOL), 4, "", id="a tool that has changed nothing"),
        pytest.param(
            4, (2, OURS), 4, "", id="a process that died before Kafka heard of its last messages"
        ),
        pytest.param(4, (8, OURS), 4, "", id="a restored backup"),
        pytest.param(4, (1, TOOL), 4, "replay", id="offsets reset backwards"),
        pytest.param(4, (8, TOOL), 8, "replay", id="offsets set forwards"),
    ],
)
def test_a_consumer_begins_where_its_effects_end(
    faithful: Shop,
    caplog: pytest.LogCaptureFixture,
    known: int | None,
    said: tuple[int, str] | None,
    first: int,
    warning: str,
) -> None:
    if known is not None:
        know(faithful, known)
    if said is not None:
        say(faithful, *said)
    app = faithful.app()
    faithful.adding(app)
    faithful.consume(app)
    assert faithful.effects == [str(number) for number in range(first, 10)]
    assert warning in caplog.text


@pytest.mark.parametrize("said", [0, 6])
def test_a_database_that_has_lost_its_progress_or_is_another_one_stops_the_consumer(
    faithful: Shop, said: int
) -> None:
    say(faithful, said, OURS)
    app = faithful.app()
    faithful.adding(app)
    with pytest.raises(SafeRetryError, match="another one serves this group.*replay"):
        faithful.run(app)
    assert faithful.effects == []


def test_a_group_can_be_taken_over_at_the_second_try_too(faithful: Shop, admin: RawClient) -> None:
    say(faithful, 6, TOOL)
    app = faithful.app(record_ms=500, retry_ms=0)
    faithful.adding(app)
    with fail_command(admin, app_name=faithful.name, commands=["update"], times=2, errorCode=112):
        faithful.consume(app)
    assert faithful.effects == ["6", "7", "8", "9"]


def test_a_consumer_that_began_at_the_end_misses_nothing_that_comes_while_it_is_away(
    faithful: Shop,
) -> None:
    app = faithful.app()
    faithful.adding(app)
    latest: Any = {"auto.offset.reset": "latest"}
    with faithful.running(app, **latest):
        eventually(app.health)
    faithful.produce(["new"])
    faithful.consume(app, **latest)
    assert faithful.effects == ["new"]


def test_a_log_that_is_shorter_than_the_progress_stops_the_consumer(faithful: Shop) -> None:
    know(faithful, 100)
    app = faithful.app()
    faithful.adding(app)
    with pytest.raises(SafeRetryError, match="ends at 10, but messages up to 100 are done"):
        faithful.run(app)


def test_messages_that_were_deleted_before_they_were_done_are_counted(
    faithful: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    know(faithful, 3)
    for number in range(8):  # the mock keeps 5 MB
        faithful.produce([f"{number}" * 900_000])
    app = faithful.app()
    faithful.adding(app)
    faithful.consume(app)
    done = len(faithful.effects)
    assert faithful.effects[-1][0] == "7"
    assert f"{18 - 3 - done} messages were deleted before they were done" in caplog.text
