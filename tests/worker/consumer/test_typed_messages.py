"""The option `value=`: models, functions and Confluent's Schema Registry deserializers."""

from __future__ import annotations

import asyncio
import json
from dataclasses import dataclass

import confluent_kafka
import pydantic
import pytest
from confluent_kafka.schema_registry import AsyncSchemaRegistryClient
from confluent_kafka.schema_registry.avro import (
    AsyncAvroDeserializer,
    AvroDeserializer,
    AvroSerializer,
)
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext, StringDeserializer
from google.rpc.http_pb2 import HttpHeader

from saferetry import App, AsyncMongoClient, Message
from saferetry._base.steps import run
from saferetry._client.driver.binding import current_transaction
from saferetry._engine.attempt.model import Failed, Retry, Unavailable
from saferetry._worker.consumer.decoding import Decoder, outcome_of
from saferetry.errors import ConfigurationError, ConnectionFailure
from tests.support import eventually
from tests.worker.consumer.registry import DISCONNECT, registry

__all__ = ["registry"]

CONTEXT = SerializationContext("orders", MessageField.VALUE)
AVRO_SCHEMA = '{"type": "string"}'
JSON_SCHEMA = '{"type": "string", "title": "Item"}'
BOOK = '{"items": ["book"]}'


class Order(pydantic.BaseModel):
    items: list[str]


@dataclass
class Basket:
    items: list[str]


@dataclass
class Unresolved:
    item: Missing  # noqa: F821


def avro_payload(registry):
    return AvroSerializer(registry.connect(), AVRO_SCHEMA)("book", CONTEXT)


def decode(value, payload):
    """Return the decoded value, or the type of the outcome if decoding fails."""
    decoder = Decoder("orders", value, is_async=False)
    try:
        return decoder.decode(confluent_kafka.Message("orders", 0, 0, value=payload), run).value()
    except Exception as exc:  # noqa: BLE001
        return type(outcome_of(exc))


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (Order, Order(items=["book"])),
        (Basket, Basket(["book"])),
        (Order | int, Order(items=["book"])),
        (dict, {"items": ["book"]}),
        (json.loads, {"items": ["book"]}),
        (str, BOOK),
        (StringDeserializer(), BOOK),
        (lambda payload, context: (payload.decode(), context.topic), (BOOK, "orders")),
    ],
)
def test_each_kind_of_decoder(value, expected):
    assert decode(value, BOOK.encode()) == expected
    assert decode(value, None) is None
    assert decode(value, b"\xff") is Failed


@pytest.mark.parametrize(
    "value", ["json", Basket([]), Unresolved, AvroDeserializer, lambda: None, asyncio.sleep]
)
def test_unusable_decoder_is_refused_at_decoration(value):
    with pytest.raises(ConfigurationError, match="orders: "):

        @App("shop").topic("orders", value=value)
        def on_order(message): ...


@pytest.mark.parametrize("options", [{}, {"max_batch_size": 10}, {"batch": True}], ids=str)
def test_only_malformed_payloads_fail_and_their_letters_keep_the_bytes(shop, options):
    shop.produce([BOOK, '{"items": 7}', "{", BOOK])
    shop.kafka.produce(shop.name, None, key=b"7")
    shop.produced[0] += 1
    app = shop.app()

    @app.topic(shop.name, value=Order, dead_letters=shop.dead, **options)
    def on_order(received):
        for message in received if isinstance(received, list) else [received]:
            order = message.value()
            app.client[shop.db.name].effects.insert_one({"value": order and order.items})

    shop.consume(app)
    assert shop.effects == [["book"], ["book"], None]
    assert [letter.value() for letter in shop.dead_letters(2)] == [b'{"items": 7}', b"{"]


def test_each_attempt_gets_a_fresh_value_decoded_outside_the_transaction(shop):
    shop.produce([BOOK])
    app = shop.app()
    transactions = []

    def parse(payload):
        transactions.append(current_transaction.get())
        return json.loads(payload)["items"]

    @app.topic(shop.name, value=parse, batch=True)
    def on_orders(messages):
        app.client[shop.db.name].effects.insert_one({"value": messages.pop().value().pop()})
        if len(transactions) == 1:
            raise ConnectionFailure("another cluster is down")

    shop.consume(app)
    assert shop.effects == ["book"]
    assert set(transactions) == {None}


def test_adding_a_decoder_neither_repeats_nor_refuses_a_completed_call(shop):
    app = shop.app()

    @app.once()
    def ship(message):
        app.client[shop.db.name].effects.insert_one({"value": "shipped"})

    raw = confluent_kafka.Message("orders", 0, 0, value=BOOK.encode())
    ship(raw)
    ship(Message(raw, Order(items=["book"])))
    assert shop.effects == ["shipped"]


@pytest.mark.parametrize("kind", ["avro", "json", "protobuf"])
def test_only_the_payload_is_blamed_on_the_message(registry, kind):
    writer = registry.connect()
    reader = registry.connect()
    value = "book"
    if kind == "avro":
        serializer = AvroSerializer(writer, AVRO_SCHEMA)
        deserializer = AvroDeserializer(reader)
    elif kind == "json":
        serializer = JSONSerializer(JSON_SCHEMA, writer)
        deserializer = JSONDeserializer(None, schema_registry_client=reader)
    else:
        value = HttpHeader(value="book")
        serializer = ProtobufSerializer(HttpHeader, writer)
        deserializer = ProtobufDeserializer(HttpHeader, schema_registry_client=reader)
    payload = serializer(value, CONTEXT)

    for fault, expected in {
        DISCONNECT: Retry,
        (503, "<html>"): Retry,
        (429, "{}"): Retry,
        (200, "<html>"): Retry,
        (401, '{"error_code": 401}'): Unavailable,
        (404, "<html>"): Unavailable,
        None: value,
    }.items():
        registry.fault = fault
        assert decode(deserializer, payload) == expected, fault
    unknown_schema = b"\0\0\0\0\2" + payload[5:]
    for malformed in (b"", b"no magic byte", payload[:-2], unknown_schema):
        assert decode(deserializer, malformed) is Failed, malformed


def test_registry_outage_pauses_the_partition(shop, registry, caplog):
    shop.kafka.produce(shop.name, avro_payload(registry))
    app = shop.app()

    @app.topic(shop.name, value=AvroDeserializer(registry.connect()), dead_letters=shop.dead)
    def on_order(message):
        app.client[shop.db.name].effects.insert_one({"value": message.value()})

    registry.fault = DISCONNECT
    with shop.running(app):
        eventually(lambda: "is paused" in caplog.text or shop.stored_offsets, 60)
        registry.fault = None
        eventually(lambda: shop.stored_offsets, 60)
    assert shop.effects == ["book"]


async def test_async_deserializer_with_an_async_handler(shop, registry):
    shop.kafka.produce(shop.name, avro_payload(registry))
    shop.produced[0] += 1
    app = shop.app(client=AsyncMongoClient)
    async with app.client, registry.connect(AsyncSchemaRegistryClient) as reader:
        await app.client.admin.command("ping")

        @app.topic(shop.name, value=await AsyncAvroDeserializer(reader))
        async def on_order(message):
            await app.client[shop.db.name].effects.insert_one({"value": message.value()})

        await asyncio.to_thread(shop.consume, app)
    assert shop.effects == ["book"]


@pytest.mark.parametrize(("status", "outcome"), [(503, Retry), (401, Unavailable)])
def test_an_http_error_of_any_registry_client_does_not_fail_the_message(status, outcome):
    class ReplyError(Exception):
        http_status_code = status

    def look_up(_payload):
        raise ValueError("no schema") from ReplyError()

    assert decode(look_up, b"book") is outcome


def test_a_decoder_that_hides_a_coroutine_is_refused_for_a_plain_handler():
    decoder = Decoder("orders", lambda payload: asyncio.sleep(0, payload), is_async=False)
    with pytest.raises(ConfigurationError, match="needs an `async def` handler"):
        decoder.decode(confluent_kafka.Message("orders", 0, 0, value=b"book"), run)
