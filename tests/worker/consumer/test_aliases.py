"""A `type` alias in a topic's definition means what its value means."""

import json
from dataclasses import dataclass
from typing import Annotated, Any, Literal, NewType, NotRequired, ReadOnly, TypedDict

import pydantic
import pytest
from google.type.money_pb2 import Money

from saferetry import App, Message
from saferetry.errors import ConfigurationError
from saferetry.testing import AsyncMockClient, feed_async, make_message
from tests.worker.consumer.subscribing import received_for


class Order(pydantic.BaseModel, hide_input_in_errors=True):
    cents: int


class Note(TypedDict):
    text: ReadOnly[str]
    order: "ReadOnly[NotRequired[Order]]"


ORDER = Order(cents=5)

type Event = Order
type Maybe[T] = T | None
type Batch[T] = list[Message[T]]
type Received[T = Order] = Message[T]
type ById[T] = dict[str, T]
type Orders = list[Event] | None
type Amount = Money
type Tree = int | list[Tree]
type Unresolved = Undefined  # noqa: F821
type Line = str
type Raw = bytes
type Name = Annotated[str, pydantic.Field(min_length=1)]


def test_a_generic_alias_of_a_batch_is_decoded():
    [message] = received_for(Batch[Order], ORDER, batch=True)
    assert message.value() == ORDER


async def test_a_generic_alias_of_a_batch_is_decoded_for_an_async_handler():
    app = App("shop", AsyncMockClient(), database="shop")
    received = []

    @app.topic("orders", batch=True)
    async def handle(batch: Batch[Order]):
        received.append(batch)

    await feed_async(app, "orders", ORDER)
    assert [message.value() for message in received[0]] == [ORDER]


@pytest.mark.parametrize("annotation", [Received, Received[Event]], ids=str)
def test_an_alias_of_a_message_is_decoded(annotation):
    assert received_for(annotation, ORDER).value() == ORDER


@pytest.mark.parametrize(
    ("annotation", "message", "options", "value"),
    [
        (Maybe[Order], make_message(None), {}, None),
        (Maybe[Order], ORDER, {"value": Order}, ORDER),
        (Event, ORDER, {"value": Event}, ORDER),
        (Amount, Money(units=5), {}, Money(units=5)),
        (Maybe[Amount], Money(units=5), {"value": Amount}, Money(units=5)),
        (Orders, [ORDER], {"value": json.loads}, [ORDER]),
        (ById[Event], {"a": ORDER}, {"value": json.loads}, {"a": ORDER}),
        (Maybe[Order | dict], ORDER, {"value": json.loads}, {"cents": 5}),
        (Tree, [1, [2]], {}, [1, [2]]),
        (list[Line], ["a"], {}, ["a"]),
    ],
)
def test_a_handler_gets_the_value_that_an_alias_declares(annotation, message, options, value):
    assert received_for(annotation, message, **options) == value


def test_an_unresolved_alias_gets_the_message_as_it_is():
    assert received_for(Unresolved, b"5").value() == b"5"


def test_the_configuration_of_a_model_behind_an_alias_applies():
    with pytest.raises(pydantic.ValidationError) as raised:
        received_for(Event, {"cents": "hunter2"})
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize(
    "annotation", [Line, Raw, Name, Line | None, Maybe[str], Message[Line]], ids=str
)
def test_an_alias_of_text_or_bytes_is_refused_because_0_17_read_it_as_json(annotation):
    with pytest.raises(ConfigurationError, match=r"validate_json.* pass value=(str|bytes)$"):
        received_for(annotation, b'"a"')


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (Line, pydantic.TypeAdapter(Line).validate_json, "a"),
        (Raw, pydantic.TypeAdapter(Raw).validate_json, b"a"),
        (Line, str, '"a"'),
        (Raw, bytes, b'"a"'),
    ],
)
def test_each_remedy_for_an_alias_of_text_works(annotation, value, expected):
    assert received_for(annotation, b'"a"', value=value) == expected


UserId = NewType("UserId", str)
Digest = NewType("Digest", bytes)
Tagged = Annotated[str, pydantic.AfterValidator(lambda text: f"user-{text}")]


@pytest.mark.parametrize(
    "annotation",
    [
        UserId,
        Digest,
        Tagged | None,
        pydantic.StrictBytes | None,
        Annotated[UserId, "note"],
        UserId | Tagged,
        Message[UserId | None],
    ],
    ids=["NewType", "bytes", "optional", "StrictBytes", "both", "two members", "Message"],
)
def test_text_in_disguise_is_refused_because_0_18_read_it_as_json(annotation):
    with pytest.raises(ConfigurationError, match=r"validate_json.* pass value=(str|bytes)$"):
        received_for(annotation, b'"a"')


@pytest.mark.parametrize(
    ("annotation", "payload", "as_json", "base"),
    [
        (UserId, b'"a"', "a", str),
        (Digest, b'"a"', b"a", bytes),
        (Tagged | None, b'"a"', "user-a", str),  # validated once
        (Tagged | None, b"null", None, str),
    ],
)
def test_each_remedy_for_text_in_disguise_works(annotation, payload, as_json, base):
    validate = pydantic.TypeAdapter(annotation).validate_json
    assert received_for(annotation, payload, value=validate) == as_json
    as_it_is = payload if base is bytes else payload.decode()
    assert received_for(annotation, payload, value=base) == as_it_is


@pytest.mark.parametrize(
    ("annotation", "expected"),
    [
        (Annotated[str, "note"], '"a"'),
        (Annotated[str | None, "note"], '"a"'),
        (UserId | int, "a"),
        (Literal["a"] | None, "a"),
    ],
)
def test_other_types_with_text_are_read_as_before(annotation, expected):
    assert received_for(annotation, b'"a"') == expected


@pytest.mark.filterwarnings("ignore:.* `ReadOnly` qualifier")  # says Pydantic
def test_a_read_only_item_may_be_absent():
    note = {"text": "x", "undeclared": 1}
    assert received_for(Order | Note, note, value=json.loads) == note


@dataclass
class Wrapped[T]:
    body: T


type Document = dict[str, Any]
type OrderOrLegacy = Order | Document
type OrLegacy[T] = T | dict[str, Any]
type WrappedDocument = Wrapped[Document]


@pytest.mark.parametrize(
    ("annotation", "payload", "expected"),
    [
        (OrderOrLegacy, {"cents": 5}, ORDER),
        (OrderOrLegacy, {"amount": 5}, {"amount": 5}),
        (OrLegacy[Order], {"cents": 5}, ORDER),
        (WrappedDocument, {"body": {"cents": 5}}, Wrapped({"cents": 5})),
    ],
    ids=str,
)
def test_a_dict_deep_behind_aliases_does_not_displace_the_model(annotation, payload, expected):
    assert received_for(annotation, payload, value=json.loads) == expected
