"""The consumer does not call a decorator above `@app.topic`, so it refuses or warns of one."""

import functools
import re

import pytest

from saferetry import App
from saferetry.errors import ConfigurationError
from saferetry.testing import AsyncMockClient, MockClient, feed
from tests.support import random_name

WARNING = "has a decorator above @app.topic"
TOPIC = "@app.topic('jobs')\n"
ONCE = "@app.once(key=lambda message: message.value())\n"
HANDLER = "def handle(message):\n    app.client.shop.rows.insert_one({})\n"


def audited(function):
    @functools.wraps(function)
    def wrapper(message):
        return function(message)

    return wrapper


def feed_twice(source):
    """Return the number of rows after two messages with the same value."""
    app = App(random_name("app"), MockClient(), database="shop")
    exec(source, {"__name__": app.name, "app": app, "audited": audited})
    feed(app, "jobs", "book")
    feed(app, "jobs", "book")
    return app.client.shop.rows.count_documents({})


@pytest.mark.parametrize(
    "source",
    [
        pytest.param(f"@lambda f: lambda m: f(m)\n{TOPIC}{HANDLER}", id="without wraps"),
        pytest.param(f"{TOPIC}{HANDLER}handle = audited(handle)", id="assignment"),
        pytest.param(f"@app.topic('other')\n@audited\n{TOPIC}{HANDLER}", id="between two topics"),
    ],
)
def test_feed_warns_once_of_a_guess(source, caplog):
    assert feed_twice(source) == 2
    assert caplog.text.count(WARNING) == 1


@pytest.mark.parametrize(
    "source",
    [
        pytest.param(f"{TOPIC}@audited\n{HANDLER}", id="below"),
        pytest.param(f"@app.topic('other')\n{TOPIC}{HANDLER}", id="two topics"),
        pytest.param(f"@lambda f: f\n{TOPIC}{HANDLER}", id="only registers it"),
        pytest.param(f"@audited\n{HANDLER}app.topic('jobs')(handle)", id="called"),
        pytest.param(f"{TOPIC}{HANDLER}{HANDLER}", id="name used again"),
        pytest.param(f"{TOPIC}{HANDLER}for_us = audited(handle)", id="under another name"),
    ],
)
def test_a_correct_program_gets_no_warning(source, caplog):
    assert feed_twice(source) == 2
    assert caplog.messages == []


@pytest.mark.parametrize(
    "source",
    [
        pytest.param(f"@audited\n{TOPIC}{HANDLER}", id="wraps"),
        pytest.param(f"{ONCE}{TOPIC}{HANDLER}", id="once"),
        pytest.param(f"@audited\n@app.topic('other')\n{TOPIC}{HANDLER}", id="above two topics"),
        pytest.param(f"@audited\n{TOPIC}@audited\n{HANDLER}", id="above and below"),
    ],
)
def test_feed_refuses_a_wrapper_that_the_messages_would_bypass(source):
    with pytest.raises(ConfigurationError, match=WARNING):
        feed_twice(source)


def test_an_async_handler_is_refused_at_every_start():
    app = App(random_name("app"), AsyncMockClient(), database="shop")
    source = f"@audited\n{TOPIC}async def handle(message):\n    pass\n"
    exec(source, {"__name__": app.name, "app": app, "audited": audited})
    for _ in range(2):
        with pytest.raises(ConfigurationError, match=WARNING):
            feed(app, "jobs", "book")


def test_run_refuses_it_before_the_first_message(shop):
    app = shop.app()
    handler = HANDLER.replace("client.shop", "client[shop.db.name]")
    source = f"@audited\n@app.topic(shop.name)\n{handler}"
    exec(source, {"__name__": app.name, "app": app, "audited": audited, "shop": shop})
    shop.produce(["book"])
    with pytest.raises(ConfigurationError, match=WARNING):
        shop.consume(app)
    assert shop.db.rows.count_documents({}) == 0


def test_once_takes_effect_after_it_has_moved_below(caplog):
    assert feed_twice(f"{TOPIC}{ONCE}{HANDLER}") == 1
    assert caplog.messages == []


def test_run_warns_too(shop, caplog):
    app = shop.app()

    @audited
    @app.topic(shop.name)
    def handle(message):
        app.client[shop.db.name].effects.insert_one({"value": 1})

    shop.produce(["book"])
    shop.consume(app)
    assert caplog.text.count(WARNING) == 1


def test_the_error_for_a_callable_object_does_not_send_its_decorator_above():
    with pytest.raises(ConfigurationError, match=r"put @app\.topic on a function that calls it$"):
        App("shop").topic("jobs")(functools.partial(print))


def test_advice_to_move_a_decorator_excepts_one_that_catches_errors(caplog):
    advice = r"Never move one that retries or catches errors.*dead_letters="
    with pytest.raises(ConfigurationError, match=advice):
        feed_twice(f"@audited\n{TOPIC}{HANDLER}")
    feed_twice(f"{TOPIC}{HANDLER}handle = audited(handle)")
    assert re.search(advice, caplog.text)
