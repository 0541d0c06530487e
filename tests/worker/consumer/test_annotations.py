"""A topic handler's annotation selects what the handler gets, or is refused."""

from __future__ import annotations

import functools
import json
from dataclasses import dataclass
from typing import Annotated, Any, Literal, NotRequired, Protocol, TypedDict, TypeVar

import aiokafka
import confluent_kafka
import pydantic
import pytest

import saferetry
from saferetry import App
from saferetry._worker.consumer.admin.redrive import LetterFilter
from saferetry.errors import ConfigurationError, ConnectionFailure
from saferetry.testing import AsyncMockClient, MockClient, feed, feed_async, make_message
from tests.support.driving import api, done
from tests.support.service import service
from tests.worker.consumer.dead_letters import open_queue

__all__ = ["api", "service"]

T = TypeVar("T")
PAYLOAD = b'{"cents": 5}'


class Order(pydantic.BaseModel):
    kind: Literal["order"] = "order"
    cents: int


class Refund(pydantic.BaseModel):
    kind: Literal["refund"]
    cents: int


@dataclass
class Line:
    cents: int


class Row(TypedDict):
    cents: int
    note: NotRequired[str]


class Readable(Protocol):
    def value(self) -> bytes: ...


class Fake:
    def value(self): ...
    def offset(self): ...


class Opaque:
    pass


ORDER = Order(cents=5)
Event = Annotated[Order | Refund, pydantic.Field(discriminator="kind")]


def subscribe(annotation, client=MockClient, **options):
    """Return an app, its handler, and the list to which that adds its arguments."""
    received = []

    def handle(argument):
        received.append(argument)

    async def handle_async(argument):
        received.append(argument)

    function = handle if client is MockClient else handle_async
    function.__annotations__ = {"argument": annotation}
    app = App("shop", client(), database="shop")
    return app, app.topic("orders", **options)(function), received


def described(argument):
    if isinstance(argument, confluent_kafka.Message):
        return "raw"
    if isinstance(argument, saferetry.Message):
        return ("message", argument.value())
    return argument


@pytest.mark.parametrize("client", [MockClient, AsyncMockClient])
@pytest.mark.parametrize("container", ["{}", "list[{}]", "Sequence[{}]"])
@pytest.mark.parametrize(
    ("annotation", "expected"),
    [
        ("Order", ORDER),
        ("Order | None", ORDER),
        ("Refund | Order", ORDER),
        ("Annotated[Order, 'note']", ORDER),
        ("Line", Line(5)),
        ("Row", {"cents": 5}),
        ("Row | None", {"cents": 5}),
        ("dict[str, Any]", {"cents": 5}),
        ("str", PAYLOAD.decode()),
        ("bytes | None", PAYLOAD),
        ("Message[Order]", ("message", ORDER)),
        ("saferetry.Message[Order | None]", ("message", ORDER)),
        ("Message[Refund] | Message[Order]", ("message", ORDER)),
        ("Annotated[Message[Line], 'note']", ("message", Line(5))),
        ("Message[str]", ("message", PAYLOAD.decode())),
        *[
            (raw, "raw")
            for raw in (
                *("confluent_kafka.Message", "confluent_kafka.Message | None", "Any", "object"),
                *("Readable", "Fake", "T", "aiokafka.ConsumerRecord"),
                *("Message", "Message[bytes]", "Message[Any]"),
            )
        ],
    ],
)
def test_annotation_selects_the_argument(client, container, annotation, expected, caplog):
    is_batch = container != "{}"
    app, _, received = subscribe(container.format(annotation), client, batch=is_batch)
    feed(app, "orders", PAYLOAD)
    [argument] = received[0] if is_batch else received
    assert described(argument) == expected
    assert "annotation" not in caplog.text


def test_annotation_need_not_be_a_string():
    app, _, received = subscribe(saferetry.Message[Event])
    feed(app, "orders", Refund(kind="refund", cents=1))
    assert received[0].value() == Refund(kind="refund", cents=1)
    app, _, received = subscribe(aiokafka.ConsumerRecord[bytes, Any])
    feed(app, "orders", PAYLOAD)
    assert described(received[0]) == "raw"


def test_class_that_is_local_to_the_enclosing_function_is_found():
    @dataclass
    class Local:
        cents: int

    app = App("shop", MockClient(), database="shop")
    received = []

    @app.topic("orders")
    def handle(value: Local):
        received.append(value)

    feed(app, "orders", PAYLOAD)
    assert received == [Local(5)]


@pytest.mark.parametrize(
    ("annotation", "options", "remedy"),
    [
        ("Hidden", {}, "not under TYPE_CHECKING"),
        ("Message[Hidden]", {}, "not under TYPE_CHECKING"),
        ("list[Hidden]", {"batch": True}, "not under TYPE_CHECKING"),
        ("Hidden", {"value": json.loads}, "not under TYPE_CHECKING"),
        ("Order", {"batch": True}, r"write list\["),
        ("Message[Order]", {"batch": True}, r"write list\["),
        ("set[Order]", {"batch": True}, r"write list\["),
        ("list[Message[Order]]", {}, "add batch=True"),
        ("Opaque", {}, "pass a function of the bytes as value="),
        ("Message[Refund]", {"value": Order}, "contradicts value=Order"),
        ("KafkaMessage", {}, "not under TYPE_CHECKING"),
        ("Message[Order] | Order", {}, "mixes messages and values"),
        ("Refund", {"value": Order}, "contradicts value=Order"),
    ],
)
def test_unusable_annotation_is_refused_at_decoration(annotation, options, remedy):
    with pytest.raises(ConfigurationError, match=remedy):
        subscribe(annotation, **options)


@pytest.mark.parametrize(
    ("annotation", "value", "expected", "warns"),
    [
        ("Order", Order, ORDER, False),
        ("pydantic.BaseModel | None", Order, ORDER, False),
        ("Row", dict, {"cents": 5}, False),
        ("Opaque", len, len(PAYLOAD), False),
        ("Message", Order, ("message", ORDER), False),
        ("confluent_kafka.Message", Order, ("message", ORDER), False),
        ("Message[Hidden]", Order, ("message", ORDER), False),
    ],
)
def test_value_option_decodes_and_doubtful_messages_stay(
    annotation, value, expected, warns, caplog
):
    app, _, received = subscribe(annotation, value=value)
    feed(app, "orders", PAYLOAD)
    assert described(received[0]) == expected
    assert ("annotation of 'argument'" in caplog.text) == warns


def forwarding(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


def renaming(function):
    @functools.wraps(function)
    def wrapper(*args):
        order = args[0]
        return function(order)

    return wrapper


def normalising(function):
    @functools.wraps(function)
    def wrapper(order):
        return function(Order(cents=abs(order.cents)))

    return wrapper


@pytest.mark.parametrize("decorator", [forwarding, renaming, normalising])
def test_payload_is_decoded_once_under_another_decorator(decorator):
    app = App("shop", MockClient(), database="shop")
    received = []

    @app.topic("orders")
    @decorator
    def handle(order: Order):
        received.append(order)

    feed(app, "orders", PAYLOAD)
    assert received == [ORDER]


def test_tombstone_fails_unless_the_annotation_allows_none():
    app, _, received = subscribe("Order | None")
    feed(app, "orders", None)
    assert received == [None]
    app, _, received = subscribe("list[Order]", batch=True, dead_letters="dead")
    [letter] = feed(app, "orders", ORDER, None, ORDER)
    assert letter.message.offset() == 1
    assert "add `| None`" in str(letter.exception)
    assert [order for batch in received for order in batch] == [ORDER, ORDER]
    with pytest.raises(ValueError, match="no value"):
        feed(subscribe("Order")[0], "orders", None)


def test_list_payload_is_the_same_in_each_attempt(shop):
    shop.produce(['[{"cents": 5}]'])
    app = shop.app()
    received = []

    @app.topic(shop.name)
    def handle(orders: list[Order]):
        received.append(orders)
        if len(received) == 1:
            raise ConnectionFailure("lost")

    shop.consume(app)
    assert received == [[ORDER], [ORDER]]


def test_on_failure_gets_the_raw_message():
    failures = []
    app, handle, _ = subscribe("Order", on_failure=failures.append)
    feed(app, "orders", b"{")
    handle(make_message(None))
    assert [each.arguments["argument"].value() for each in failures] == [b"{", None]


@pytest.mark.parametrize("batch", [False, True])
def test_each_bare_value_is_a_new_message_in_memory(batch):
    argument = [ORDER] if batch else ORDER
    _, handle, received = subscribe("list[Order]" if batch else "Order", batch=batch)
    handle(argument)
    handle(argument)
    assert received == [argument, argument]


@pytest.mark.parametrize("batch", [False, True])
async def test_direct_call_on_a_server_needs_a_message_and_takes_effect_once(service, batch):
    async def work(argument):
        await done(service.db.c.insert_one((argument[0] if batch else argument).model_dump()))

    work.__annotations__ = {"argument": list[Order] if batch else Order}
    handle = service.app.topic("orders", batch=batch)(service.api.function(work))
    raw = make_message(ORDER)
    for message in (raw, raw, saferetry.Message(make_message(), Order(cents=6))):
        await done(handle([message] if batch else message))
    with pytest.raises(ConfigurationError, match="make_message"):
        await done(handle([ORDER] if batch else ORDER))
    assert service.stored("cents") == [5, 6]


@pytest.mark.parametrize("options", [{}, {"max_batch_size": 10}, {"batch": True}], ids=str)
def test_consumer_decodes_by_the_annotation(shop, options):
    shop.produce(['{"cents": 1}', "{", '{"cents": 2}'])
    app = shop.app()

    def handle(received):
        for order in received if isinstance(received, list) else [received]:
            app.client[shop.db.name].effects.insert_one({"value": order.cents})

    handle.__annotations__ = {"received": list[Order] if "batch" in options else Order}
    app.topic(shop.name, dead_letters=shop.dead, **options)(handle)
    shop.consume(app)
    assert shop.effects == [1, 2]
    assert [letter.value() for letter in shop.dead_letters(1)] == [b"{"]


def test_redrive_decodes_by_the_annotation(shop):
    shop.produce([PAYLOAD.decode()])
    app = shop.app()
    errors = [LookupError()]

    @app.topic(shop.name, dead_letters=shop.dead)
    def handle(order: Order):
        if errors:
            raise errors.pop()
        app.client[shop.db.name].effects.insert_one({"value": order.cents})

    shop.consume(app)
    assert len(shop.dead_letters(1)) == 1
    queue = open_queue(shop, app)
    assert list(queue.redrive(list(queue.scan(LetterFilter())))) == [True]
    assert shop.effects == [5]


async def test_one_function_takes_the_values_of_two_topics(service):
    async def work(order):
        await service.insert(order.cents)

    work.__annotations__ = {"order": Order}
    service.app.topic("a")(service.app.topic("b")(service.api.function(work)))
    await feed_async(service.app, "a", Order(cents=1))
    await feed_async(service.app, "b", Order(cents=2))
    assert service.stored() == [1, 2]


def test_model_from_the_applications_own_kafka_package_is_decoded():
    model = pydantic.create_model("Order", cents=(int, ...), __module__="kafka.models")
    app, _, received = subscribe(model)
    feed(app, "orders", PAYLOAD)
    assert received == [model(cents=5)]
