"""What is said about an error: always a validation error's fields, and its text only on request."""

import dataclasses
import logging
from typing import Annotated, Literal

import bson
import pydantic
import pytest
from pydantic_core import PydanticCustomError

from saferetry import App, AsyncMongoClient, MongoClient, Settings, events
from saferetry._engine.transaction.context import current_transaction
from saferetry._error_details import reason_of
from saferetry.errors import ConfigurationError
from saferetry.testing import MockClient
from tests.support import eventually, random_name

SECRET = "4111-1111"


@dataclasses.dataclass
class Item:
    price: int


class Card(pydantic.BaseModel):
    kind: Literal["card"]


class Cash(pydantic.BaseModel):
    kind: Literal["cash"]


def refuse(value):
    raise PydanticCustomError("missing_stock", "no {value}", {"value": value})


class Order(pydantic.BaseModel, extra="forbid"):
    number: int = pydantic.Field(0, alias="orderNumber")
    items: list[Item] = []
    by_card: dict[str, Item] = {}
    by_account: dict[int, int] = {}
    stock: dict[str, Annotated[str, pydantic.AfterValidator(refuse)]] = {}
    payment: Card | Cash | None = pydantic.Field(None, discriminator="kind")


@pytest.fixture(params=["", "true"], ids=["off", "on"])
def details(request, monkeypatch):
    """Whether details are on."""
    monkeypatch.setenv("SAFERETRY_ERROR_DETAILS", request.param)
    return bool(request.param)


def error_of(call):
    with pytest.raises(pydantic.ValidationError) as caught:
        call()
    return caught.value


@pytest.mark.parametrize(
    "validate",
    [Order.model_validate, pydantic.TypeAdapter(Order).validate_python, lambda data: Order(**data)],
    ids=["model", "adapter", "constructor"],
)
@pytest.mark.parametrize(
    ("data", "reason"),
    [
        ({"orderNumber": SECRET}, "orderNumber (int_parsing)"),
        ({"items": [{}, {}]}, "items.*.price (missing)"),
        ({"by_card": {SECRET: {"price": SECRET}}}, "by_card.*.price (int_parsing)"),
        ({"by_account": {4111: SECRET}}, "by_account.* (int_parsing)"),
        ({"by_account": {SECRET: 1}}, "by_account.*.* (int_parsing)"),
        ({"stock": {SECRET: SECRET}}, "stock.* (missing_stock)"),
        ({"payment": {"kind": SECRET}}, "payment (union_tag_invalid)"),
        ({SECRET: 1}, "* (extra_forbidden)"),
    ],
)
def test_a_validation_error_names_declared_fields_and_nothing_of_the_data(validate, data, reason):
    assert reason_of(error_of(lambda: validate(data))) == reason


def test_without_its_schema_only_a_missing_field_is_named():
    error = error_of(lambda: Order(by_card={SECRET: {}}))
    assert reason_of(error.with_traceback(None)) == "*.*.price (missing)"


def test_the_fields_of_a_wrapped_validation_error_are_named():
    error = RuntimeError(SECRET)
    error.__cause__ = error_of(lambda: Order(orderNumber=SECRET))
    assert reason_of(error) == "orderNumber (int_parsing)"


def test_a_text_is_bounded_printable_and_storable(monkeypatch):
    monkeypatch.setenv("SAFERETRY_ERROR_DETAILS", "true")
    reason = reason_of(ValueError("a\nb\x1b\ud800" + "\0" * 5_000))
    assert reason.startswith(r"a\nb\x1b\ud800\x00")
    assert len(reason) == 1_000
    assert bson.decode(bson.encode({"reason": reason})) == {"reason": reason}


def test_an_error_whose_text_raises_is_still_described(monkeypatch):
    class BrokenError(Exception):
        def __str__(self):
            raise TypeError

    monkeypatch.setenv("SAFERETRY_ERROR_DETAILS", "true")
    assert reason_of(BrokenError()) == "(its text is not available)"


def test_the_variable_is_validated_and_known(monkeypatch, caplog):
    monkeypatch.setenv("SAFERETRY_ERROR_DETAILS", "ture")
    with pytest.raises(ConfigurationError, match="SAFERETRY_ERROR_DETAILS must be true or false"):
        Settings()
    assert reason_of(ValueError(SECRET)) is None
    assert caplog.records == []


def check_log(caplog, level, *, details):
    """Check that the failure's entry has the text and `exc_info` only if details are on."""
    (record,) = [
        each
        for each in caplog.records
        if each.levelno == level and "ValueError" in each.getMessage()
    ]
    assert (SECRET in record.getMessage()) is details
    assert bool(record.exc_info) is details
    assert (SECRET in caplog.text) is details


def test_the_log_of_a_failed_call(details, caplog):
    app = App("billing", MockClient(), database=random_name("shop"))

    @app.once(key="order")
    def refund(order):
        raise ValueError(SECRET)

    with pytest.raises(ValueError, match=SECRET):
        refund(7)
    check_log(caplog, logging.WARNING, details=details)


@pytest.fixture
def failures():
    """The `failed` events, each with the transaction that its listener would have written in."""
    heard = []

    def listen(event):
        if event.kind == "failed":
            heard.append((event.handler, event.error, current_transaction.get()))

    stop = events.listen(listen)
    yield heard
    stop()


def unusable_key(order):
    raise ValueError(SECRET)


@pytest.mark.parametrize("key", ["order", unusable_key])
def test_a_nested_failure_that_goes_to_on_failure(
    key, details, mongod, database_name, failures, caplog
):
    with MongoClient(mongod.uri) as client:
        app = App("billing", client, database=database_name)

        @app.once(key=key, on_failure=lambda _failure: "declined")
        def charge(order):
            raise ValueError(SECRET)

        @app.once(key="order")
        def place(order):
            return charge(order)

        assert place(7) == "declined"
    assert failures == [("charge", "ValueError", None)]
    check_log(caplog, logging.WARNING, details=details)


@pytest.mark.parametrize("key", ["order", unusable_key])
async def test_an_async_nested_failure_that_goes_to_on_failure(
    key, mongod, database_name, failures
):
    async def decline(_failure):
        return "declined"

    async with AsyncMongoClient(mongod.uri) as client:
        app = App("billing", client, database=database_name)

        @app.once(key=key, on_failure=decline)
        async def charge(order):
            raise ValueError(SECRET)

        @app.once(key="order")
        async def place(order):
            return await charge(order)

        assert await place(7) == "declined"
    assert failures == [("charge", "ValueError", None)]


def test_the_log_of_a_failed_message(details, shop, caplog):
    app = shop.app()

    @app.topic(shop.name, on_failure=lambda _failure: None)
    def add(order: Order):
        raise ValueError(SECRET)

    shop.produce(["{}", '{"items": [{"cost": 1}]}'])
    shop.consume(app)
    assert "offset 1: ValidationError: items.*.price (missing)" in caplog.text
    check_log(caplog, logging.ERROR, details=details)


def test_the_log_of_a_failed_after_commit_call(details, shop, caplog):
    app = shop.app()

    @app.after_commit()
    def notify():
        app.stop()
        raise ValueError(SECRET)

    @app.once(key="order")
    def refund(order):
        notify()

    refund(7)
    with shop.running(app):
        eventually(lambda: "failed with" in caplog.text)
    check_log(caplog, logging.WARNING, details=details)


def test_the_parts_of_an_alias_path_are_declared_names():
    class Nested(pydantic.BaseModel):
        total: int = pydantic.Field(validation_alias=pydantic.AliasPath("sums", "net"))

    error = error_of(lambda: Nested(sums={"net": SECRET}))
    assert reason_of(error) == "sums.net (int_parsing)"


def test_a_validation_error_that_the_application_has_built_names_nothing_of_the_data():
    def validate(cls=Order):
        problem = {"type": "int_parsing", "loc": ("items", SECRET), "input": SECRET}
        raise pydantic.ValidationError.from_exception_data(cls.__name__, [problem])

    assert reason_of(error_of(validate)) == "*.* (int_parsing)"
