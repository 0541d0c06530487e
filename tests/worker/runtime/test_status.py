"""`App.status`, and the errors that end a run."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from confluent_kafka import Consumer

from saferetry import events
from saferetry.errors import ConfigurationError, SafeRetryError
from tests.support import Mongod, eventually
from tests.support.broker import Broker
from tests.support.group import TIMEOUT, group_client, use_consumer
from tests.support.process import Process
from tests.support.shop import GROUP_PROTOCOLS, Shop

STUCK_MEMBER = """
import signal, sys
from confluent_kafka import Consumer
address, name = sys.argv[1:]
strategy = {"partition.assignment.strategy": "cooperative-sticky"}
member = Consumer({"bootstrap.servers": address, "group.id": name, **strategy})
member.subscribe([name], on_assign=lambda *_: None)
signal.pause()
"""


@pytest.fixture
def stuck_member(shop: Shop, tmp_path: Path) -> Iterator[None]:
    """A member that never polls for its assignment, so the group waits five minutes for it.

    It runs in a process of its own, because closing it in that state can deadlock.
    """
    command = [sys.executable, "-c", STUCK_MEMBER, shop.kafka.address, shop.name]
    member = Process(command, tmp_path / "member.log")
    member.start()
    yield
    member.kill()


@pytest.fixture
def kinds() -> Iterator[list[str]]:
    """The kinds of the events so far."""
    seen: list[str] = []
    stop = events.listen(lambda event: seen.append(event.kind))
    yield seen
    stop()


def test_status_follows_a_run_from_its_start_to_its_failure(shop: Shop) -> None:
    app = shop.app()
    assert app.status().ready  # there is nothing to run
    errors = [ValueError("a secret")]

    @app.topic(shop.name)
    def fail_once(message) -> None:
        if errors:
            raise errors.pop()

    assert app.status().live
    assert not app.status()
    with pytest.raises(ValueError, match="secret"), shop.running(app) as run:
        eventually(app.status, TIMEOUT)
        shop.produce(["first"])
        eventually(run.done, TIMEOUT)
    assert not app.status().live
    assert app.status().problems == ("the consumer has stopped: ValueError",)
    with shop.running(app):
        assert eventually(app.status, TIMEOUT).live


@pytest.mark.apache_kafka
def test_app_is_live_but_not_ready_while_the_broker_is_down(
    open_shop: Callable[..., Shop], own_kafka: Broker, kinds: list[str]
) -> None:
    shop = open_shop(own_kafka)
    app = shop.app()
    shop.add_insert_handler(app)
    with shop.running(app, **{"session.timeout.ms": 6_000}):
        eventually(app.status, TIMEOUT)
        with own_kafka.pause():
            eventually(lambda: "cannot reach Kafka" in str(app.status().problems), TIMEOUT)
            eventually(lambda: "unready" in kinds)
            assert app.status().live
        eventually(app.status, TIMEOUT)


@pytest.mark.apache_kafka
@pytest.mark.parametrize("protocol", GROUP_PROTOCOLS)
def test_spare_member_is_ready(shop: Shop, protocol: str) -> None:
    owner = shop.app()
    spare = shop.app()
    shop.add_insert_handler(owner)
    shop.add_insert_handler(spare)
    with shop.running(owner, **{"group.protocol": protocol}):
        eventually(owner.partitions, TIMEOUT)
        with shop.running(spare, **{"group.protocol": protocol}):
            eventually(
                lambda: (
                    owner.status()
                    and spare.status()
                    and len(owner.partitions() + spare.partitions()) == 1
                ),
                TIMEOUT,
            )


@pytest.mark.apache_kafka
@pytest.mark.usefixtures("stuck_member")
def test_endless_rebalance_fails_the_liveness_probe(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, kinds: list[str]
) -> None:
    monkeypatch.setattr("saferetry._worker.consumer.polling.membership._REBALANCE_GRACE", 1.0)
    app = shop.app()
    shop.add_insert_handler(app)
    admin = shop.kafka.admin
    eventually(
        lambda: any(
            group.group_id == shop.name and group.state.name == "STABLE"
            for group in admin.list_consumer_groups().result(TIMEOUT).valid
        ),
        TIMEOUT,
    )
    with shop.running(app, **{"max.poll.interval.ms": 3_000}):
        eventually(lambda: not app.status().live, TIMEOUT)
        assert "rebalance" in str(app.status().problems)
        assert "unready" in kinds


@pytest.mark.apache_kafka
def test_fenced_static_member_stops_with_the_reason(shop: Shop) -> None:
    app = shop.app()
    shop.add_insert_handler(app)
    static = {"group.instance.id": "one", "partition.assignment.strategy": "cooperative-sticky"}
    with pytest.raises(SafeRetryError, match="fenced"), shop.running(app, **static) as run:
        eventually(app.partitions, TIMEOUT)
        with group_client(shop, **static) as twin:
            twin.subscribe([shop.name])
            # confluent-kafka can deadlock if it is closed before it has polled its assignment.
            eventually(lambda: twin.poll(0.1) is None and twin.assignment(), TIMEOUT)
            eventually(run.done, TIMEOUT)


@pytest.mark.apache_kafka
def test_failed_login_is_named_in_the_error(shop: Shop) -> None:
    app = shop.app()
    shop.add_insert_handler(app)
    login = {
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": "PLAIN",
        "sasl.username": "shop",
        "sasl.password": "a secret",
    }
    with pytest.raises(SafeRetryError, match="SASL") as caught:
        shop.run(app, **login)
    assert "a secret" not in str(caught.value)


def test_consumer_is_closed_when_the_start_fails(
    shop: Shop, standalone: Mongod, monkeypatch: pytest.MonkeyPatch
) -> None:
    closed = threading.Event()

    class Observed(Consumer):
        def close(self) -> None:
            super().close()
            closed.set()

    use_consumer(monkeypatch, Observed)
    app = shop.app(standalone.uri)
    shop.add_insert_handler(app)
    with pytest.raises(ConfigurationError, match="replica set"):
        shop.run(app)
    assert closed.wait(TIMEOUT)


def test_worker_that_hangs_without_a_message_is_reported(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    # As in the check of an idle partition's stored offset.
    monkeypatch.setattr(
        "saferetry._worker.consumer.processing.partition.Partition.seconds_in_flight", 1_000.0
    )
    app = shop.app()
    shop.add_insert_handler(app)
    with pytest.raises(SafeRetryError, match="offset 0 for longer than"):
        shop.run(app, **{"max.poll.interval.ms": 3_000})


def test_pending_events_are_served_before_the_close(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Closing with an assignment that has not been polled can deadlock confluent-kafka."""
    app = shop.app()
    shop.add_insert_handler(app)
    calls = []

    class StoppedWhileJoining(Consumer):
        def subscribe(self, topics, **callbacks):
            super().subscribe(topics, **callbacks)
            app.stop()

        def poll(self, timeout):
            calls.append("poll")
            return super().poll(timeout)

        def close(self):
            calls.append("close")
            super().close()

    use_consumer(monkeypatch, StoppedWhileJoining)
    shop.run(app)
    assert calls == ["poll", "close"]
