"""The consumer does not call a decorator above `@app.topic`, and says so."""

import functools

import pytest

from saferetry import App
from saferetry.errors import ConfigurationError
from saferetry.testing import MockClient, feed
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
        pytest.param(f"@audited\n{TOPIC}{HANDLER}", id="wraps"),
        pytest.param(f"@lambda f: lambda m: f(m)\n{TOPIC}{HANDLER}", id="without wraps"),
        pytest.param(f"{ONCE}{TOPIC}{HANDLER}", id="once"),
        pytest.param(f"{TOPIC}{HANDLER}handle = audited(handle)", id="assignment"),
        pytest.param(f"@app.topic('other')\n@audited\n{TOPIC}{HANDLER}", id="between two topics"),
    ],
)
def test_feed_warns_once(source, caplog):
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
    ],
)
def test_a_correct_program_gets_no_warning(source, caplog):
    assert feed_twice(source) == 2
    assert caplog.messages == []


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
    feed_twice(f"@audited\n{TOPIC}{HANDLER}")
    assert "Never move one that retries or catches errors" in caplog.text
    assert "dead_letters=" in caplog.text
