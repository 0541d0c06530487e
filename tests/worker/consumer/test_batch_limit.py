"""The lists of a `batch=True` handler are as long as the poll interval allows."""

import threading
import time

import pytest

from saferetry import App
from saferetry._worker.consumer.processing.batch_limit import BatchLimit
from saferetry._worker.consumer.processing.partition import Partition
from saferetry.errors import SafeRetryError
from saferetry.testing import MockClient, feed
from tests.support import eventually
from tests.support.clock import shorten_backoff


def lengths(seconds_for, batches=6):
    limit = BatchLimit(poll_interval=300, maximum=500)
    found = []
    for _ in range(batches):
        found.append(limit.messages)
        limit.on_processed(limit.messages, seconds_for(limit.messages))
    return found


@pytest.mark.parametrize(
    ("seconds_for", "expected"),
    [
        pytest.param(lambda _: 0.0, [1, 32, 500, 500, 500, 500], id="quick"),
        pytest.param(lambda count: 0.7 * count, [1, 32, 214, 214, 214, 214], id="slow messages"),
        pytest.param(lambda _: 30.0, [1, 5, 25, 125, 500, 500], id="slow at any length"),
        pytest.param(lambda count: 200.0 * count, [1] * 6, id="one at most"),
    ],
)
def test_the_length_follows_the_measured_time(seconds_for, expected):
    assert lengths(seconds_for) == expected


@pytest.mark.parametrize("seconds", [79.0, 149.0])
def test_lists_grow_while_a_call_takes_as_long_at_any_length(seconds):
    assert lengths(lambda _: seconds, batches=10)[-1] == 500


def test_a_longer_list_that_took_too_long_is_tried_ever_more_rarely():
    found = lengths(lambda count: 140.0 * count, batches=1_000)
    assert set(found) == {1, 2}
    assert 1 <= found[500:].count(2) <= 2


def test_a_trial_that_outlasts_the_poll_interval_does_not_end_the_run(shop):
    app = shop.app()
    seen = []

    @app.topic(shop.name, batch=True)
    def handle(messages):
        seen.append(len(messages))
        if len(seen) <= 2:
            time.sleep(0.8 if len(messages) == 1 else 3.5)

    shop.produce(range(4))
    shop.consume(app, **{"max.poll.interval.ms": 3_000})
    assert sum(seen) == 4


@pytest.mark.parametrize("needed", [2, 5])
def test_a_handler_that_retries_until_it_has_more_messages_gets_them(shop, monkeypatch, needed):
    shorten_backoff(monkeypatch, 0.01, "PARTITION")
    app = shop.app()
    done = []

    @app.topic(shop.name, batch=True, retry_on=BlockingIOError)
    def handle(messages):
        if len(messages) < needed and not done:
            raise BlockingIOError
        done.extend(message.offset() for message in messages)

    shop.produce(range(20))
    shop.consume(app)
    assert done == list(range(20))


def test_a_list_that_has_grown_during_an_outage_has_time_for_each_message(shop, monkeypatch):
    shorten_backoff(monkeypatch, 0.01, "PARTITION")
    checks = []
    assess = Partition.time_limit.fget

    def time_limit(partition):
        checks.append(partition)
        return assess(partition)

    monkeypatch.setattr(Partition, "time_limit", property(time_limit))
    spent = [0.0]
    monkeypatch.setattr("saferetry._base.clock.monotonic", lambda: time.monotonic() + spent[0])
    app = shop.app()
    done = []

    @app.topic(shop.name, batch=True, retry_on=ConnectionError)
    def handle(messages):
        if not done:
            if len(messages) < 32:
                raise ConnectionError
            # The consumer counts only the time in which it has seen itself running.
            for _ in messages:
                spent[0] += 0.5
                checks.clear()
                eventually(lambda: checks)
        done.extend(message.offset() for message in messages)

    shop.produce(range(40))
    shop.consume(app, **{"max.poll.interval.ms": 6_000})
    assert done == list(range(40))


def test_a_message_that_keeps_failing_still_runs_out_of_attempts():
    app = App("shop", MockClient(), database="shop")
    seen = []

    @app.topic("orders", batch=True, retry_on=TimeoutError, max_attempts=3, dead_letters="dead")
    def handle(messages):
        if messages[0].offset() == 0:
            seen.append(len(messages))
            raise TimeoutError

    (letter,) = feed(app, "orders", *range(20))
    assert (letter.message.offset(), seen) == (0, [20, 10, 5, 2, 1, 2, 1, 4, 1])


def test_a_backlog_of_slow_messages_does_not_outlast_the_poll_interval(shop, monkeypatch):
    # The handler moves the clock by which batches are timed, so that it need not be slow.
    spent = [0.0]
    monkeypatch.setattr("saferetry._base.clock.monotonic", lambda: time.monotonic() + spent[0])
    app = shop.app()
    seen = []

    @app.topic(shop.name, batch=True)
    def handle(messages):
        seen.append(len(messages))
        spent[0] += 0.7 * len(messages)

    shop.produce(range(600))
    shop.consume(app)
    assert sum(seen) == 600
    assert 64 < max(seen) <= 150 / 0.7


def test_a_list_that_hangs_is_not_blamed_on_its_first_message(shop):
    app = shop.app()
    release = threading.Event()

    @app.topic(shop.name, batch=True)
    def hang(messages):
        if len(messages) > 1:
            release.wait(60)

    shop.produce(range(300))
    try:
        with pytest.raises(SafeRetryError, match=r"a list of \d+ messages") as caught:
            shop.run(app, **{"max.poll.interval.ms": 3_000})
    finally:
        release.set()
    assert "saferetry skip" not in str(caught.value)
