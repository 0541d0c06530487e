"""Messages that fail: decided first, sent to the dead letters second, and never in the way of the others for good."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import pytest

from saferetry import App, Failure
from saferetry.errors import SafeRetryError
from tests.kafka.shop import Shop
from tests.support import eventually
from tests.support.broker import Broker


def failing(shop: Shop, app: App, junk: set[int], **options: Any) -> list[int]:
    """Give an app a handler that adds each message and then fails for some offsets; return the list of offsets it has seen."""
    seen: list[int] = []

    @app.topic(shop.name, dead_letters=shop.dead, **options)
    def add_or_fail(message: Any) -> None:
        seen.append(message.offset())
        app.client[shop.db.name].effects.insert_one({"value": message.value().decode()})
        if message.offset() in junk:
            raise ValueError("junk")

    return seen


def values(letters: list[Any]) -> list[str]:
    return [letter.value().decode() for letter in letters]


@pytest.mark.parametrize("together", [1, 10, 100])
def test_messages_that_always_fail_are_the_only_ones_that_are_not_done(
    shop: Shop, together: int
) -> None:
    shop.produce(range(30))
    app = shop.app()
    failing(shop, app, {0, 7, 13, 14, 29}, together=together)
    shop.consume(app)
    assert shop.effects == [str(number) for number in range(30) if number not in {0, 7, 13, 14, 29}]
    assert values(shop.dead_letters(6)) == ["0", "7", "13", "14", "29"]


def test_a_batch_is_halved_until_the_message_that_fails_is_alone(shop: Shop) -> None:
    shop.produce(range(30))
    app = shop.app()

    @app.topic(shop.name, batch=True, dead_letters=shop.dead)
    def add(messages: list[Any]) -> None:
        found = [{"value": str(int(message.value()))} for message in messages]
        app.client[shop.db.name].effects.insert_many(found)

    shop.produce(["no number"])
    shop.produce(range(31, 40))
    shop.consume(app)
    assert shop.effects == [str(number) for number in range(40) if number != 30]
    assert values(shop.dead_letters(2)) == ["no number"]


def test_a_dead_letter_is_the_message_itself_and_says_where_it_comes_from(shop: Shop) -> None:
    shop.kafka.produce(shop.name, b"secret", key=b"7", headers={"trace": b"abc"})
    shop.produced[0] += 1
    app = shop.app()
    failing(shop, app, {0})
    shop.consume(app)
    (letter,) = shop.dead_letters(1)
    assert (letter.key(), letter.value()) == (b"7", b"secret")
    assert dict(letter.headers()) == {
        "trace": b"abc",
        "saferetry-origin": f"{shop.name}/0/0".encode(),
        "saferetry-app": shop.name.encode(),
        "saferetry-error": b"ValueError",
    }


def test_a_letter_that_was_decided_and_not_sent_is_sent_at_the_next_start(shop: Shop) -> None:
    shop.produce(range(5))
    app = shop.app()
    failing(shop, app, {2})
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("saferetry._kafka.consumer.send", _die)
        with pytest.raises(SystemExit):
            shop.run(app)
    shop.consume(app)
    assert shop.effects == ["0", "1", "3", "4"]
    assert values(shop.dead_letters(2)) == ["2"]
    assert "dead" not in (shop.db.saferetry_progress.find_one() or {})


def test_a_letter_that_was_not_sent_is_found_where_progress_has_moved_under_a_running_consumer(
    shop: Shop,
) -> None:
    shop.produce(range(5))
    app = shop.app()
    shop.adding(app, dead_letters=shop.dead)
    with shop.running(app):
        eventually(lambda: shop.progress == shop.produced)
        shop.db.saferetry_progress.update_one(
            {"next": 5}, {"$set": {"next": 3, "dead": 2}}
        )  # by a restored backup
        shop.produce([5])
        eventually(lambda: shop.progress == shop.produced)
    assert shop.effects == [*"01234", *"345"]
    assert values(shop.dead_letters(1)) == ["2"]


def _die(*_: Any) -> None:
    raise SystemExit


def test_a_message_that_uses_anothers_key_is_its_senders_fault(shop: Shop) -> None:
    shop.produce(["1 10", "1 20", "2 30"])
    app = shop.app()

    @app.once(key="order")
    def charge(order: str, amount: str) -> None:
        app.client[shop.db.name].effects.insert_one({"value": f"{order} {amount}"})

    @app.topic(shop.name, dead_letters=shop.dead)
    def pay(message: Any) -> None:
        charge(*message.value().decode().split())

    shop.consume(app)
    assert shop.effects == ["1 10", "2 30"]
    assert values(shop.dead_letters(1)) == ["1 20"]


# In a row


@pytest.mark.parametrize("partitions", [1, 20])
def test_a_bad_deployment_buries_nine_messages_however_often_it_restarts(
    open_shop: Callable[..., Shop], partitions: int
) -> None:
    shop = open_shop(partitions=partitions)
    for partition in range(partitions):
        shop.produce(range(15), partition)
    app = shop.app()
    failing(shop, app, set(range(15)))
    for _ in range(3):
        with pytest.raises(SafeRetryError, match="in a row"):
            shop.run(app)
    assert len(shop.dead_letters(10, timeout=2)) == 9
    app = shop.app()  # the next deployment is a good one
    shop.adding(app)
    shop.consume(app)
    assert len(shop.effects) == 15 * partitions - 9


def test_a_row_that_another_partition_has_ended_is_not_continued_after_a_restart(
    open_shop: Callable[..., Shop],
) -> None:
    shop = open_shop(partitions=2)
    for partition, count in ((0, 9), (1, 9), (0, 1)):
        app = shop.app()
        failing(shop, app, set(range(10)) if partition == 0 else set())
        shop.produce(range(count), partition)
        shop.consume(app)
    assert len(shop.dead_letters(10)) == 10


def test_thirty_junk_messages_in_a_row_are_buried_where_that_is_normal(shop: Shop) -> None:
    shop.produce(range(32))
    app = shop.app()
    failing(shop, app, set(range(1, 31)), stop_after=None)
    shop.consume(app)
    assert shop.effects == ["0", "31"]
    assert len(shop.dead_letters(30)) == 30


# on_failure, retry_on, and nothing of that kind


def test_what_on_failure_writes_takes_the_place_of_the_messages_effects(shop: Shop) -> None:
    shop.produce(range(5))
    app = shop.app()
    database = app.client[shop.db.name]

    def note(failure: Failure) -> None:
        message, error = failure.arguments["message"], type(failure.exception).__name__
        database.effects.insert_one({"value": f"{message.offset()} {error}"})

    @app.topic(shop.name, together=5, on_failure=note)
    def add(message: Any) -> None:
        if message.offset() == 2:
            raise ValueError("junk")
        database.effects.insert_one({"value": message.value().decode()})

    shop.consume(app)
    assert shop.effects == ["0", "1", "2 ValueError", "3", "4"]


def test_a_failure_without_a_place_to_go_ends_the_run_again_and_again(shop: Shop) -> None:
    shop.produce(range(5))
    app = shop.app()

    @app.topic(shop.name, together=5)
    def add(message: Any) -> None:
        app.client[shop.db.name].effects.insert_one({"value": message.value().decode()})
        if message.offset() == 2:
            raise ValueError("junk")

    for _ in range(2):
        with pytest.raises(ValueError, match="junk"):
            shop.run(app)
    assert shop.effects == ["0", "1"]


def test_what_retry_on_names_is_waited_for_while_other_partitions_go_on(
    open_shop: Callable[..., Shop],
) -> None:
    shop = open_shop(partitions=2)
    shop.produce(["a0", "a1", "a2"], 0)
    shop.produce(range(50), 1)
    app, trouble = shop.app(), iter(range(3))

    @app.topic(shop.name, together=3, retry_on=TimeoutError, dead_letters=shop.dead)
    def add(message: Any) -> None:
        if message.value() == b"a1" and next(trouble, None) is not None:
            raise TimeoutError("the bank is closed")
        app.client[shop.db.name].effects.insert_one({"value": message.value().decode()})

    shop.consume(app)
    assert [value for value in shop.effects if value.startswith("a")] == ["a0", "a1", "a2"]
    assert len(shop.effects) == 53
    assert shop.effects[-1] == "a2"


# Dead letters that do not get there


def test_a_letter_that_is_too_large_stops_the_consumer_and_nothing_is_lost(shop: Shop) -> None:
    shop.produce(["x" * 900_000, "small"])
    app = shop.app()
    failing(shop, app, {0})
    for _ in range(2):
        with pytest.raises(
            SafeRetryError, match=f"{shop.name}/0/0 has failed, and '{shop.dead}' does not take it"
        ):
            shop.run(app, **{"message.max.bytes": 500_000})
    shop.consume(app)
    assert shop.effects == ["small"]
    assert len(shop.dead_letters(1)[0].value()) == 900_000


def test_a_letter_whose_broker_is_silent_is_sent_later(
    open_shop: Callable[..., Shop], own_kafka: Broker
) -> None:
    shop, silence = open_shop(own_kafka), ExitStack()
    shop.produce(range(5))
    app = shop.app()

    @app.topic(shop.name, dead_letters=shop.dead)
    def add(message: Any) -> None:
        if message.offset() == 2:
            silence.enter_context(own_kafka.pause())
            threading.Timer(5, silence.close).start()
            raise ValueError("junk")
        app.client[shop.db.name].effects.insert_one({"value": message.value().decode()})

    shop.consume(app, **{"message.timeout.ms": 1_500})
    assert shop.effects == ["0", "1", "3", "4"]
    assert values(shop.dead_letters(1)) == ["2"]
