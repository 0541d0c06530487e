"""A method with another decorator above `@app.once`, which passes `self` as an argument."""

import functools
import logging
from collections import UserDict
from dataclasses import dataclass, field

import pytest

from saferetry import App
from saferetry.errors import ConfigurationError
from saferetry.testing import AsyncMockClient, MockClient
from tests.support import random_name
from tests.support.driving import done


def timed(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


@pytest.fixture
def app():
    return App(random_name("app"), MockClient(), database="shop")


def record_names(app):
    return [each["_id"]["handler"] for each in app.client.shop.saferetry_records.find()]


async def test_the_records_are_those_of_the_method_without_that_decorator(service):
    class Sink:
        def __init__(self):
            self.rows = service.db.c

        @service.once()
        async def handle(self, key, cents):
            await done(self.rows.insert_one({"sink": type(self).__name__}))

        timed_handle = timed(handle)

    class Tax(Sink): ...

    for sink in (Sink(), Tax()):
        for method, key in [("handle", 1), ("timed_handle", 1), ("timed_handle", 2), ("handle", 2)]:
            await done(getattr(sink, method)(key, 30))

    assert service.stored("sink") == ["Sink", "Sink", "Tax", "Tax"]


def test_subclasses_that_share_their_records_keep_them_and_get_one_warning(app, caplog):
    class Sink:
        @timed
        @app.once(key="order", same=("cents",))
        def handle(self, order, cents):
            return type(self).__name__

    class Sales(Sink): ...

    class Tax(Sink): ...

    Sink().handle(6, 30)
    assert caplog.messages == []
    assert [Sales().handle(7, 30), Tax().handle(7, 30)] == ["Sales", "Sales"]
    assert record_names(app) == ["handle", "handle"]
    (warning,) = caplog.messages
    assert "put @app.once first" in warning


def test_an_object_that_counts_as_an_argument_is_still_reset(app):
    errors = [TimeoutError()]

    @dataclass
    class Cart:
        lines: list = field(default_factory=lambda: ["book", "pen"])

        @timed
        @app.once(key="order", retry_on=TimeoutError)
        def ship(self, order):
            line = self.lines.pop()
            if errors:
                raise errors.pop()
            return line

    assert Cart().ship(7) == "pen"


@pytest.mark.parametrize("base", [dict, UserDict])
def test_an_objects_content_does_not_choose_the_name_of_its_record(app, base):
    class Sink(base):
        @timed
        @app.once(key="order")
        def handle(self, order):
            return True

    class Tax(Sink): ...

    with pytest.raises(ConfigurationError, match=r"put @app\.once first") as refusal:
        Tax(log=logging.getLogger()).handle(7)
    assert "same=" not in str(refusal.value)
    Tax().handle(7)
    assert record_names(app) == ["handle"]


def test_a_wrapper_that_hides_async_def_is_named():
    with pytest.raises(ConfigurationError, match=r"timed\.<locals>\.wrapper hides its `async def`"):

        @App("shop", AsyncMockClient()).once(key="order")
        @timed
        async def handle(order): ...


def test_advice_to_reorder_excepts_a_decorator_that_catches_errors(app, caplog):
    @dataclass
    class Sink:
        connection: object = None

        @timed
        @app.once(key="order")
        def handle(self, order): ...

    class Sales(Sink): ...

    with pytest.raises(ConfigurationError) as refusal:
        Sales(object()).handle(7)
    (warning,) = caplog.messages
    for advice in (warning, str(refusal.value)):
        assert "Leave no decorator below it that retries or catches errors" in advice
