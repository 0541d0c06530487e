"""A class of a C extension may have no `__module__`, as SWIG's `SwigPyObject` has none."""

import logging
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from saferetry import App
from saferetry.errors import ConfigurationError
from saferetry.testing import MockClient, feed, make_message
from tests.support import random_name


def class_without_module(name, *bases, **members):
    """`type` takes the module from its caller's globals, which are empty here."""
    kind = eval("type(name, bases, members)", {}, locals())  # noqa: S307 - a constant
    assert not hasattr(kind, "__module__")
    return kind


Pointer = class_without_module("Pointer")


class Index:
    """SWIG's proxy classes keep their pointer in this attribute."""

    def __init__(self):
        self.this = Pointer()


@dataclass
class Search:
    index: object


@pytest.fixture
def app():
    return App(random_name("app"), MockClient(), database="shop")


@pytest.fixture(params=[Pointer, Index])
def foreign(request):
    return request.param()


@pytest.fixture
def store(app):
    """Inserts a row and fails the first time. In the end, exactly one row must be stored."""
    errors = [TimeoutError()]

    def store():
        app.client.shop.rows.insert_one({})
        if errors:
            raise errors.pop()

    yield store
    assert app.client.shop.rows.count_documents({}) == 1


def test_handler_closes_over_such_an_object(app, store, foreign):
    @app.once(key="key", retry_on=TimeoutError)
    def search(key):
        store()
        return foreign is not None

    assert [search("k"), search("k")] == [True, True]


def test_such_an_object_is_a_default(app, store, foreign):
    @app.once(retry_on=TimeoutError)
    def search(message, index=foreign):
        store()

    search(make_message("k"))


def test_methods_object_holds_one(app, store, foreign):
    class Catalogue:
        @app.once(key="key", retry_on=TimeoutError)
        def search(self, key):
            store()

    catalogue = Catalogue()
    catalogue.index = foreign
    catalogue.search("k")


def test_methods_object_is_one(app, store):
    class Catalogue:
        @app.once(key="key", retry_on=TimeoutError)
        def search(self, key):
            store()

    class_without_module("Generated", Catalogue)().search("k")


@pytest.mark.parametrize(
    "hold",
    [
        lambda foreign: foreign,
        lambda foreign: {"indexes": [foreign]},
        Search,
        lambda foreign: SimpleNamespace(raw_message=make_message("k"), search=Search(foreign)),
    ],
    ids=["itself", "containers", "dataclass", "envelope"],
)
def test_uncompared_argument_holds_one(app, store, foreign, hold):
    @app.once(key="key", same=(), retry_on=TimeoutError)
    def search(key, index):
        store()

    search("k", hold(foreign))


def test_topics_decoder_returns_one(app, store):
    @app.topic("queries", value=lambda payload: Pointer(), retry_on=TimeoutError)
    def search(query: Pointer):
        store()

    feed(app, "queries", "book")


def test_such_an_argument_is_refused_like_any_that_cannot_be_compared(app, foreign):
    @app.once(key="key")
    def search(key, index): ...

    with pytest.raises(ConfigurationError, match="same="):
        search("k", foreign)


def test_such_a_result_is_refused_like_any_that_cannot_be_stored(app, foreign):
    @app.once(key="key")
    def search(key):
        return foreign

    with pytest.raises(ConfigurationError, match="the result of"):
        search("k")


def test_such_an_object_is_refused_as_a_client():
    with pytest.raises(ConfigurationError, match="needs a saferetry client"):
        App("shop", Pointer())


@pytest.mark.parametrize("base", [Exception, BaseException])
def test_such_an_exception_reaches_the_caller(app, caplog, base):
    caplog.set_level(logging.DEBUG, "saferetry")
    error_class = class_without_module("NativeError", base)

    @app.once(key="key")
    def search(key):
        app.client.shop.rows.insert_one({})
        raise error_class

    with pytest.raises(error_class):
        search("k")
