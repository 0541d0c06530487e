"""`@app.topic` takes the name of one topic."""

from __future__ import annotations

import pytest

from saferetry import App
from saferetry.errors import ConfigurationError
from saferetry.testing import MockClient, feed
from tests.support import random_name


@pytest.fixture
def app() -> App:
    return App(random_name("shop"), MockClient("mongodb://localhost/shop"))


@pytest.mark.parametrize("pattern", ["^orders.*", "^orders", "orders.*"])
def test_pattern_is_refused_at_decoration(app, pattern):
    with pytest.raises(ConfigurationError, match="is a pattern.*for each topic"):
        app.topic(pattern)


def test_one_function_takes_several_topics_as_the_refusal_advises(app):
    seen = []

    @app.topic("orders.eu-west_1")
    @app.topic("orders.us")
    def handle(message):
        seen.append(message.topic())

    feed(app, "orders.eu-west_1", b"a")
    feed(app, "orders.us", b"b")
    assert seen == ["orders.eu-west_1", "orders.us"]
