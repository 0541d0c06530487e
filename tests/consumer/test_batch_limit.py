"""The lists of a `batch=True` handler are as long as the poll interval allows."""

import threading
import time

import pytest

from saferetry._consumer.processing.batch_limit import BatchLimit
from saferetry.errors import SafeRetryError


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
