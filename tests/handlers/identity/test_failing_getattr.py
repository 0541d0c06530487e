"""Since Python 3.13, BSON passes on any error of a `__getattr__`, such as a `KeyError`."""

import json
from dataclasses import dataclass

import pytest
from aiokafka import ConsumerRecord
from bson.codec_options import TypeRegistry

from saferetry import App
from saferetry.errors import ConfigurationError, KeyReusedError
from saferetry.testing import MockClient, drain
from tests.support.driving import done


class Wrapper:
    def __init__(self, data):
        self.data = data

    def __getattr__(self, name):
        return self.data[name]


class Text(str):
    __slots__ = ()

    def __getattr__(self, name):
        return json.loads(self)[name]


@dataclass
class Row:
    data: dict

    def __getattr__(self, name):
        return self.data[name]


def message(value, key=b"k"):
    return ConsumerRecord("orders", 0, 1, 5, 0, key, value, None, 1, 1, ())


@pytest.fixture
def app():
    return App("shop", MockClient(), database="shop")


async def test_a_message_with_such_a_value_is_processed_once(service):
    @service.once(key=None)
    async def handle(message):
        await service.insert(message.value.id)

    for _ in range(2):
        await done(handle(message(Wrapper({"id": "a"}))))
    with pytest.raises(KeyReusedError):
        await done(handle(message(Wrapper({"id": "a"}), key=b"other")))
    assert service.stored() == ["a"]


# What release 0.16 stored on Python 3.12, with PyMongo 4.20.
@pytest.mark.parametrize(
    ("argument", "digest"),
    [
        pytest.param(message(Wrapper({"id": "a"})), "4d819ea9fea8f810", id="wrapper"),
        pytest.param(message(Wrapper([1])), "4d819ea9fea8f810", id="TypeError"),
        pytest.param(message(Text('{"id": "a"}')), "a6b085dced3dff23", id="text"),
        pytest.param([message(Wrapper({"id": "a"}))], "4d819ea9fea8f810", id="batch"),
    ],
)
def test_a_message_has_the_fingerprint_that_it_had_on_an_older_python(app, argument, digest):
    @app.once()
    def handle(message):
        app.client.shop.orders.insert_one({})

    handle(argument)
    assert app.client.shop.saferetry_records.find_one()["message"].hex()[:16] == digest


def test_such_a_text_is_compared_like_any_other(app):
    @app.once(key="key")
    def handle(key, text):
        return app.client.shop.orders.insert_one({}).inserted_id

    assert handle("k", Text("{}")) == handle("k", "{}")
    with pytest.raises(KeyReusedError):
        handle("k", Text('{"id": "b"}'))


def test_an_argument_is_refused_with_its_class(app):
    @app.once(key="key")
    def handle(key, order):
        pytest.fail("the handler has run")

    with pytest.raises(ConfigurationError, match=r"'order' is a dict with a \S+Wrapper in it"):
        handle("k", {"lines": [Wrapper({})]})


def test_declared_dataclasses_are_stored_as_results_and_arguments(app):
    rows, received = [Row({"id": "a"})], []

    @app.after_commit
    def export(rows: list[Row]):
        received.append(rows)

    @app.once(key="key")
    def handle(key) -> list[Row]:
        export(rows)
        return rows

    assert handle("k") == handle("k") == rows
    drain(app)
    assert received == [rows]


def test_an_undeclared_result_is_refused_with_its_class(app):
    @app.once(key="key")
    def handle(key):
        return Wrapper({})

    with pytest.raises(ConfigurationError, match="is a Wrapper, which cannot be stored"):
        handle("k")


def test_the_error_of_a_fallback_encoder_is_passed_on():
    registry = TypeRegistry(fallback_encoder={}.__getitem__)
    app = App("shop", MockClient(type_registry=registry), database="shop")

    @app.once(key="key")
    def handle(key):
        return [object()]

    with pytest.raises(KeyError):
        handle("k")
