"""Confluent's serializers from end to end, and a registry that fails, refuses or hangs."""

from __future__ import annotations

import asyncio
import datetime as dt
import enum
import json
import ssl
import sys
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import Annotated, Literal, NotRequired, TypedDict
from unittest import mock

import pydantic
import pytest
import trustme
from bson import Int64
from confluent_kafka.schema_registry import (
    AsyncSchemaRegistryClient,
    Schema,
    SchemaRegistryClient,
    SchemaRegistryError,
    header_schema_id_serializer,
)
from confluent_kafka.schema_registry.avro import (
    AsyncAvroDeserializer,
    AsyncAvroSerializer,
    AvroDeserializer,
    AvroSerializer,
)
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.rpc.context.attribute_context_pb2 import AttributeContext
from google.rpc.http_pb2 import HttpHeader, HttpResponse

from saferetry import App, AsyncMongoClient, Message
from saferetry._base import clock
from saferetry._base.steps import run
from saferetry._error_details import reason_of
from saferetry._worker.consumer.admin.redrive import LetterFilter
from saferetry._worker.consumer.processing.execution import BatchExecutor
from saferetry._worker.kafka.registry_check import check_registry_client
from saferetry._worker.registry import registry_of
from saferetry.errors import ConfigurationError, SafeRetryError
from saferetry.testing import AsyncMockClient, MockClient, drain, feed, feed_async, make_message
from tests.worker.consumer.dead_letters import open_queue
from tests.worker.consumer.registry import (
    DISCONNECT,
    HANG,
    UNAUTHORIZED,
    UNAVAILABLE,
    registry,
    serve_registry,
)

__all__ = ["registry"]

pytestmark = pytest.mark.extended

CONTEXT = SerializationContext("orders", MessageField.VALUE)
FIELDS = [{"name": "key", "type": "string"}, {"name": "value", "type": "string"}]
AVRO = json.dumps({"type": "record", "name": "Pair", "fields": FIELDS})
JSON_SCHEMA = json.dumps({"title": "Pair", "type": "object", "required": ["key", "value"]})
BOOK = {"key": "sku", "value": "book"}
EMPTY = {"key": "sku", "value": ""}
WRONG_PATH = (404, '{"error_code": 404, "message": "HTTP 404 Not Found"}')
KINDS = ["avro", "json", "protobuf"]


class Pair(pydantic.BaseModel):
    key: str
    value: str = pydantic.Field(min_length=1)


@dataclass
class PlainPair:
    key: str
    value: str


def serializer_for(kind, client, conf=None):
    """Return a function from a dict to its payload."""
    if kind == "protobuf":
        serialize = ProtobufSerializer(HttpHeader, client, conf=conf)
        return lambda data, context=CONTEXT: serialize(HttpHeader(**data), context)
    if kind == "avro":
        serialize = AvroSerializer(client, AVRO, conf=conf)
    else:
        serialize = JSONSerializer(JSON_SCHEMA, client, conf=conf)
    return lambda data, context=CONTEXT: serialize(data, context)


def deserializer_for(kind, client):
    if kind == "protobuf":
        return ProtobufDeserializer(HttpHeader, schema_registry_client=client)
    if kind == "avro":
        return AvroDeserializer(client)
    return JSONDeserializer(None, schema_registry_client=client)


def mock_app():
    return App("shop", MockClient(), database="shop")


def received(annotation, value, *payloads, **options):
    """Return what a handler with this annotation gets, followed by the errors of its letters."""
    app = mock_app()
    arguments = []

    def handle(argument):
        arguments.append(argument)

    handle.__annotations__ = {"argument": annotation}
    app.topic("orders", value=value, dead_letters="dead", **options)(handle)
    letters = feed(app, "orders", *payloads)
    return arguments + [type(letter.exception) for letter in letters]


# Consuming into a model


@pytest.mark.parametrize("kind", KINDS)
def test_a_deserializers_data_becomes_the_annotated_model(registry, kind):
    serialize = serializer_for(kind, registry.connect())
    value = deserializer_for(kind, registry.connect())
    book = serialize(BOOK)
    pair = Pair(**BOOK)

    assert received(Pair, value, book, serialize(EMPTY)) == [pair, pydantic.ValidationError]
    assert received(PlainPair, value, book) == [PlainPair(**BOOK)]
    assert received(Pair | None, value, book, None) == [pair, None]
    assert received(list[Pair], value, book, book, batch=True) == [[pair, pair]]
    assert received(Message[Pair], value, book)[0].value() == pair


def test_a_header_can_choose_among_protobuf_types_that_a_deserializer_confuses(registry):
    sent = [HttpHeader(**BOOK), AttributeContext.Resource(service="shop", name="book")]
    payloads = [ProtobufSerializer(type(each), registry.connect())(each, CONTEXT) for each in sent]
    readers = {type(each).__name__.encode(): ProtobufDeserializer(type(each)) for each in sent}
    (confused,) = received(Message, readers[b"HttpHeader"], payloads[1])
    assert confused.value() == HttpHeader(key="shop", value="book")

    def decode(payload, context):
        return readers[dict(context.headers)["type"]](payload, context)

    messages = [
        make_message(payload, topic="orders", headers={"type": name})
        for payload, name in zip(payloads, readers, strict=True)
    ]
    assert [each.value() for each in received(Message, decode, *messages)] == sent


def test_other_annotations_get_what_the_decoder_returns(registry):
    payload = serializer_for("avro", registry.connect())(BOOK)
    own = PlainPair(**BOOK)
    building = AvroDeserializer(registry.connect(), from_dict=lambda *_: own)
    assert received(PlainPair, building, payload)[0] is own
    for annotation in (dict, dict[str, int], Pair | dict):
        assert received(annotation, AvroDeserializer(registry.connect()), payload) == [BOOK]


def test_models_within_a_list_or_a_map_are_built_too():
    pair = Pair(**BOOK)
    assert received(list[Pair], json.loads, [BOOK], []) == [[pair], []]
    assert received(dict[str, Pair], json.loads, {"a": BOOK}) == [{"a": pair}]


class Priced:
    """A class that Pydantic cannot build."""


@dataclass
class Line:
    price: Priced


class Ping(TypedDict):
    kind: Literal["ping"]
    at: NotRequired[list[float]]


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (dict[str, Line], {"a": Line(Priced())}),
        (list[dict[str, Line | None]], [{"a": Line(Priced()), "b": None}]),
        (dict[str, tuple[Pair, int]], {"a": (Pair(**BOOK), 1)}),
        (Pair | Ping, {"kind": "ping", "sender": "north"}),
        (Message[Pair | Ping], {"kind": "ping", "at": [1, 2.5], "sender": "north"}),
    ],
)
def test_a_value_that_fits_the_annotation_is_passed_on_as_it_is(annotation, value):
    (argument,) = received(annotation, lambda _: value, b"{}")
    assert (argument.value() if isinstance(argument, Message) else argument) == value


@pytest.mark.parametrize("other", [{}, {"kind": "pair"}, {"kind": "ping", "at": ["noon"]}])
def test_a_dict_that_is_not_the_unions_typed_dict_becomes_its_model(other):
    assert received(Pair | Ping, json.loads, {**BOOK, **other}) == [Pair(**BOOK)]


class Deleted(TypedDict):
    key: Annotated[str, pydantic.Field(min_length=1)]


@pytest.mark.parametrize("model", [Pair, PlainPair])
def test_a_dict_that_also_fits_the_unions_typed_dict_becomes_its_model(model):
    deleted = {"key": "sku", "reason": "sold"}
    assert received(model | Deleted, json.loads, BOOK, deleted) == [model(**BOOK), deleted]
    assert received(dict[str, list[model | Deleted]], json.loads, {"a": [BOOK, deleted]}) == [
        {"a": [model(**BOOK), {"key": "sku"}]}
    ]


class Item(TypedDict):
    sku: str
    discount: NotRequired[int]


class Basket(TypedDict):
    items: Annotated[list[Item], pydantic.AfterValidator(lambda items: items[::-1])]
    currency: NotRequired[Annotated[str, pydantic.Field(default="EUR")]]


def test_a_typed_dict_that_validation_changes_arrives_as_validated():
    first, second = {"sku": "a", "discount": 50}, {"sku": "b"}
    baskets = [{"items": [first, second], "currency": "USD"}, {"items": []}]
    assert received(Pair | Basket, json.loads, *baskets) == [
        {"items": [second, first], "currency": "USD"},
        {"items": [], "currency": "EUR"},
    ]


class State(enum.StrEnum):
    PAID = "paid"


class Settled(TypedDict):
    state: Annotated[str, pydantic.AfterValidator(lambda text: State(text.lower()))]


def test_a_conversion_counts_even_if_its_result_equals_the_given_value():
    [settled] = received(Pair | Settled, json.loads, {"state": "paid"})
    assert settled["state"] is State.PAID


class Timed(TypedDict):
    at_ms: int


def test_a_decoders_subclass_of_the_declared_type_is_no_conversion():
    value = {"at_ms": Int64(7), "trace": "x"}
    assert received(Pair | Timed, lambda _: value, b"{}") == [value]


class Parcelled(TypedDict):
    pair: Pair


def test_a_typed_dict_that_already_holds_its_model_keeps_its_other_keys():
    value = {"pair": Pair(**BOOK), "sender": "north"}
    assert received(Pair | Parcelled, lambda _: value, b"{}") == [value]


def test_a_typed_dicts_constraint_is_checked():
    assert received(Pair | Deleted, json.loads, {"key": ""}) == [pydantic.ValidationError]


def test_a_decoder_that_builds_its_dataclass_needs_no_pydantic(monkeypatch):
    monkeypatch.setitem(sys.modules, "pydantic", None)
    payload = json.dumps(BOOK)
    assert received(PlainPair, lambda raw: PlainPair(**json.loads(raw)), payload) == [
        PlainPair(**BOOK)
    ]
    with pytest.raises(ConfigurationError, match="pydantic is not installed"):
        received(PlainPair, json.loads, payload)


def test_a_strict_model_accepts_what_it_would_from_json():
    class Size(enum.Enum):
        SMALL = "SMALL"

    class Parcel(pydantic.BaseModel, strict=True):
        size: Size
        sent: dt.date
        cents: int

    good = {"size": "SMALL", "sent": "2026-01-02", "cents": 5}
    assert received(Parcel, json.loads, good, {**good, "cents": "5"}) == [
        Parcel(size=Size.SMALL, sent=dt.date(2026, 1, 2), cents=5),
        pydantic.ValidationError,
    ]


async def test_an_async_deserializers_data_becomes_the_model_in_a_direct_call(registry):
    app = App("shop", AsyncMockClient(), database="shop")
    pairs = []
    async with registry.connect(AsyncSchemaRegistryClient) as client:

        @app.topic("orders", value=await AsyncAvroDeserializer(client))
        async def handle(pair: Pair):
            pairs.append(pair)

        await handle(make_message(serializer_for("avro", registry.connect())(BOOK)))
    assert pairs == [Pair(**BOOK)]


@pytest.mark.parametrize("value", [AttributeContext.Peer, None], ids=["value", "annotation"])
def test_a_protobuf_class_reads_plain_and_confluents_payloads(registry, value):
    peer = AttributeContext.Peer(port=80)
    nested = ProtobufSerializer(AttributeContext.Peer, registry.connect())(peer, CONTEXT)
    with_guid = b"\1" + bytes(16) + nested[5:]
    payloads = (peer, nested, with_guid, b"", nested[:6], nested[:-1])
    *messages, cut_prefix, cut_message = received(AttributeContext.Peer, value, *payloads)
    assert messages == [peer, peer, peer, AttributeContext.Peer()]
    assert (cut_prefix, cut_message.__name__) == (ValueError, "DecodeError")


def test_a_model_gets_a_protobuf_messages_fields_as_python_values():
    class Response(pydantic.BaseModel, strict=True):
        status: int
        headers: list[Pair]
        body: bytes

    class Timed(pydantic.BaseModel, strict=True):
        headers: dict[str, str]
        time: dt.datetime | None = None
        backend_latency: dt.timedelta | None = None

    response = HttpResponse(headers=[HttpHeader(**BOOK)], body=b"\xff")
    assert received(Response, HttpResponse, response) == [
        Response(status=0, headers=[Pair(**BOOK)], body=b"\xff")
    ]
    times = {
        "time": dt.datetime(2026, 1, 2, tzinfo=dt.UTC),
        "backend_latency": dt.timedelta(seconds=3),
    }
    timed = [AttributeContext.Response(headers=BOOK, **fields) for fields in (times, {})]
    assert received(Timed, AttributeContext.Response, *timed) == [
        Timed(headers=BOOK, **times),
        Timed(headers=BOOK),
    ]


# Publishing, dead letters and redrive


@pytest.mark.parametrize("kind", KINDS)
def test_letters_keep_their_bytes_and_are_redriven_into_the_model(shop, registry, kind):
    write = serializer_for(kind, registry.connect())
    payloads = [write(BOOK), write({**BOOK, "value": "pen"}), write(EMPTY)]
    for payload in payloads:
        shop.kafka.produce(shop.name, payload)
        shop.produced[0] += 1
    app = shop.app()
    client = registry.connect()
    in_stock = {"book"}

    @app.topic(shop.name, value=deserializer_for(kind, client), dead_letters=shop.dead)
    def on_order(pair: Pair):
        app.client[shop.db.name].effects.insert_one(pair.model_dump())
        if pair.value not in in_stock:
            raise LookupError

    shop.consume(app)
    assert [letter.value() for letter in shop.dead_letters(2)] == payloads[1:]

    in_stock.add("pen")
    queue = open_queue(shop, app)
    assert list(queue.redrive(queue.scan(LetterFilter()))) == [True, False]
    assert shop.effects == ["book", "pen"]


def publishing_app(serialize, **options):
    """Return an app whose handler serializes the JSON that it gets, and publishes that."""
    app = mock_app()

    @app.topic("orders", **(options or {"dead_letters": "dead"}))
    def on_order(order: dict):
        app.publish("invoices", serialize(order))

    return app


@pytest.mark.parametrize("kind", KINDS)
def test_an_outage_while_a_handler_serializes_fails_no_message(registry, kind):
    app = publishing_app(serializer_for(kind, registry.connect()))
    for registry.fault in (UNAVAILABLE, DISCONNECT, (429, "{}"), (200, "<html>")):
        with pytest.raises(Exception, match="A consumer would keep retrying"):
            feed(app, "orders", BOOK)
    registry.fault = None
    (letter,) = feed(app, "orders", BOOK, {"unknown": 1})
    assert letter.message.value() == b'{"unknown": 1}'
    (message,) = drain(app)
    assert received(Pair, deserializer_for(kind, registry.connect()), message.value) == [
        Pair(**BOOK)
    ]


def test_an_outage_neither_uses_up_attempts_nor_reaches_on_failure(registry):
    failures = []
    serialize = serializer_for("avro", registry.connect())
    app = publishing_app(serialize, retry_on=Exception, max_attempts=1, on_failure=failures.append)

    @app.once(key="key", on_failure=failures.append)
    def bill(key):
        try:
            app.publish("invoices", serialize(BOOK))
        except SchemaRegistryError as exc:
            raise RuntimeError("cannot bill") from exc

    registry.fault = UNAVAILABLE
    with pytest.raises(SchemaRegistryError):
        feed(app, "orders", BOOK)
    with pytest.raises(RuntimeError):
        bill("7")
    registry.fault = None
    bill("7")
    assert (failures, len(drain(app))) == ([], 1)


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        (UNAUTHORIZED, "HTTP 401 (error code 40101): it rejects its client's credentials"),
        (WRONG_PATH, "HTTP 404: check the path in its client's url"),
        ((302, "<html>Moved</html>"), "HTTP 302: check its client's url"),
    ],
)
def test_a_refused_client_stops_the_consumer_and_is_named(registry, fault, reason):
    payload = serializer_for("avro", registry.connect())(BOOK)
    app = publishing_app(serializer_for("avro", registry.connect()))
    registry.fault = fault
    for consume in (
        lambda: feed(app, "orders", BOOK),
        lambda: received(Pair, AvroDeserializer(registry.connect()), payload),
    ):
        with pytest.raises(SchemaRegistryError, match="is not at fault") as refusal:
            consume()
        assert reason in reason_of(refusal.value)


@pytest.mark.parametrize(
    ("fault", "conf", "reason"),
    [
        ((404, '{"error_code": 40401}'), {"auto.register.schemas": False}, "is registered under"),
        ((404, '{"error_code": 40403}'), {"auto.register.schemas": False}, "is registered under"),
        ((403, '{"error_code": 40301}'), None, "lacks a permission"),
        ((409, '{"error_code": 409}'), None, "HTTP 409: the serializer's schema is incompatible"),
    ],
)
def test_a_refused_subject_fails_only_the_message_that_names_it(registry, fault, conf, reason):
    serializer_for("avro", registry.connect())(BOOK)
    serialize = serializer_for("avro", registry.connect(), conf)
    app = publishing_app(
        lambda order: serialize(BOOK, SerializationContext(order["reply_to"], MessageField.VALUE))
    )
    registry.fault, registry.faulty_path = fault, "/subjects/unknown"
    (letter,) = feed(app, "orders", {"reply_to": "unknown"}, {"reply_to": "invoices"})
    assert reason in reason_of(letter.exception)
    assert len(drain(app)) == 1


@pytest.mark.parametrize("conf", [None, {"subject.name.strategy": lambda ctx, _: ctx.topic}])
def test_a_name_that_no_request_can_hold_fails_only_its_message(registry, conf):
    serialize = serializer_for("avro", registry.connect(), conf)
    app = publishing_app(
        lambda order: serialize(BOOK, SerializationContext(order["reply_to"], MessageField.VALUE))
    )
    unusable = [7, ["invoices"], "\ud800", "x" * 70_000]
    orders = [json.dumps({"reply_to": name}) for name in (*unusable, "invoices")]
    assert len(feed(app, "orders", *orders)) == len(unusable)
    assert len(drain(app)) == 1


async def test_an_async_serializers_unusable_name_fails_only_its_message(registry):
    app = App("shop", AsyncMockClient(), database="shop")
    async with registry.connect(AsyncSchemaRegistryClient) as client:
        serialize = await AsyncAvroSerializer(client, AVRO)

        @app.topic("orders", dead_letters="dead")
        async def handle(order: dict):
            await serialize(BOOK, SerializationContext(order["reply_to"], MessageField.VALUE))

        assert len(await feed_async(app, "orders", {"reply_to": 7}, {"reply_to": "bills"})) == 1


async def test_a_schema_id_for_which_the_registry_has_no_path_fails_its_message(registry):
    payload = b"\0\xff\xff\xff\xff\0"
    registry.fault = WRONG_PATH
    assert received(Pair, AvroDeserializer(registry.connect()), payload) == [SchemaRegistryError]

    app = App("shop", AsyncMockClient(), database="shop")
    async with registry.connect(AsyncSchemaRegistryClient) as client:

        @app.topic("orders", value=await AsyncAvroDeserializer(client), dead_letters="dead")
        async def handle(pair: Pair): ...

        assert len(await feed_async(app, "orders", payload)) == 1


@pytest.mark.parametrize(("status", "error"), [(401, "invalid_client"), (400, "invalid_scope")])
def test_a_rejected_client_secret_stops_the_consumer_but_a_token_outage_does_not(
    registry, status, error
):
    client = registry.connect(
        **{
            "bearer.auth.credentials.source": "OAUTHBEARER",
            "bearer.auth.client.id": "shop",
            "bearer.auth.client.secret": "hunter2",
            "bearer.auth.scope": "registry",
            "bearer.auth.issuer.endpoint.url": f"{registry.url}/token",
            "bearer.auth.logical.cluster": "cluster",
        }
    )
    app = publishing_app(serializer_for("avro", client))
    registry.fault = UNAVAILABLE
    with pytest.raises(Exception, match="A consumer would keep retrying"):
        feed(app, "orders", BOOK)
    registry.fault = (status, f'{{"error": "{error}"}}')
    with pytest.raises(Exception, match="is not at fault") as refusal:
        feed(app, "orders", BOOK)
    assert reason_of(refusal.value).startswith("the token service rejects")


def test_an_untrusted_certificate_is_named():
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    trustme.CA().issue_cert("127.0.0.1").configure_cert(tls)
    with serve_registry(tls) as registry:
        app = publishing_app(serializer_for("avro", registry.connect()))
        with pytest.raises(Exception, match="A consumer would keep retrying") as outage:
            feed(app, "orders", BOOK)
    assert "certificate is not trusted" in reason_of(outage.value)


def test_what_a_messages_data_causes_in_the_registry_still_fails_it(registry):
    class PaymentError(Exception):
        http_status_code = 503

    def pay(_order):
        raise PaymentError

    client = registry.connect()
    deserialize = AvroDeserializer(client)
    registry.fault, registry.faulty_path = (422, '{"error_code": 42201}'), "/subjects/"
    for work in (
        pay,
        lambda order: client.register_schema("uploads", Schema(json.dumps(order))),
        lambda order: client.get_latest_version(7),
        lambda order: deserialize(b"\0\0\0\0\x09\0", CONTEXT),
    ):
        assert len(feed(publishing_app(work), "orders", BOOK)) == 1


def test_a_path_from_a_messages_data_is_not_taken_for_a_wrong_url(registry):
    client = registry.connect()
    registry.fault = (404, '{"error_code": 404}')
    app = publishing_app(lambda order: client.get_latest_version(order["subject"]))
    assert len(feed(app, "orders", {"subject": ""})) == 1


def test_a_schema_id_in_a_header_is_published_and_consumed(registry):
    serialize = serializer_for(
        "avro", registry.connect(), {"schema.id.serializer": header_schema_id_serializer}
    )
    app = mock_app()

    @app.once(key="key")
    def bill(key):
        context = SerializationContext("orders", MessageField.VALUE, [])
        app.publish("orders", serialize(BOOK, context), headers=context.headers)

    bill("7")
    (sent,) = drain(app)
    message = make_message(sent.value, headers=sent.headers)
    assert received(Pair, AvroDeserializer(registry.connect()), message) == [Pair(**BOOK)]


def test_a_redrive_stops_at_an_outage_of_the_serializer(shop, registry):
    shop.produce(["book"])
    app = shop.app()
    serializers = []

    @app.topic(shop.name, dead_letters=shop.dead)
    def on_order(item: str):
        app.client[shop.db.name].effects.insert_one({"value": serializers[0](BOOK)})

    shop.consume(app)
    shop.dead_letters(1)
    serializers.append(serializer_for("avro", registry.connect()))
    queue = open_queue(shop, app)
    registry.fault = UNAVAILABLE
    with pytest.raises(SafeRetryError, match="not at fault .*503"):
        list(queue.redrive(queue.scan(LetterFilter())))
    registry.fault = None
    assert list(queue.redrive(queue.scan(LetterFilter()))) == [True]


# A registry that hangs


HANG_SETTINGS = {"shutdown_timeout": 0.1, "max.poll.interval.ms": 2_000}


@pytest.mark.parametrize("place", ["decoder", "async decoder", "async handler"])
async def test_a_registry_that_hangs_is_named(shop, registry, caplog, place):
    shop.kafka.produce(shop.name, serializer_for("avro", registry.connect())(BOOK))
    async with AsyncExitStack() as stack:
        if place == "decoder":
            app = shop.app()
            app.topic(shop.name, value=AvroDeserializer(registry.connect()))(lambda message: None)
        else:
            app = shop.app(client=AsyncMongoClient)
            await stack.enter_async_context(app.client)
            await app.client.admin.command("ping")
            client = await stack.enter_async_context(registry.connect(AsyncSchemaRegistryClient))
            serialize = await AsyncAvroSerializer(client, AVRO)
            decoder = await AsyncAvroDeserializer(client) if place == "async decoder" else None

            @app.topic(shop.name, value=decoder)
            async def on_order(message):
                await serialize(BOOK, CONTEXT)

        registry.fault = HANG
        with pytest.raises(SafeRetryError, match="for longer than") as stop:
            await asyncio.to_thread(shop.run, app, **HANG_SETTINGS)
    if place == "async handler":
        assert "and the schema registry, because the handler may be waiting" in str(stop.value)
    else:
        assert "The schema registry does not answer" in str(stop.value)
        assert "skip" not in str(stop.value)
        assert "is not ready: the schema registry does not answer" in caplog.text


def test_only_the_call_for_one_message_counts_as_the_decoders_time(driven_clock):
    seen = []

    def decode(payload):
        clock.sleep(4)
        seen.append(executor.seconds_decoding)

    app = mock_app()
    app.topic("orders", value=decode, batch=True, transaction=False)(
        lambda messages: seen.append(executor.seconds_decoding)
    )
    executor = BatchExecutor("shop", registry_of(app).topics[0], app.client, run)
    messages = [make_message(b"{}", offset=offset) for offset in range(3)]
    executor.execute(executor.handler_batch(messages), store=None)
    assert seen == pytest.approx([4, 4, 4, 0])


# The client's private names


def without_schema_id(self, identifier, subject_name=None): ...


without_schema_id.__module__ = SchemaRegistryClient.__module__


@pytest.mark.parametrize(
    ("path", "replacement", "missing"),
    [
        ("_sync.schema_registry_client._RestClient.send_request", None, "send_request"),
        ("_async.serde.AsyncBaseSerde._get_reader_schema", None, "_get_reader_schema"),
        (
            "_sync.schema_registry_client.SchemaRegistryClient.get_schema",
            without_schema_id,
            "get_schema.schema_id",
        ),
    ],
)
def test_a_client_that_lacks_a_name_is_refused_at_the_start(
    shop, monkeypatch, path, replacement, missing
):
    if replacement is None:
        monkeypatch.delattr(f"confluent_kafka.schema_registry.{path}")
    else:
        monkeypatch.setattr(f"confluent_kafka.schema_registry.{path}", replacement)
    app = shop.app()
    shop.add_insert_handler(app)
    shop.produce(["book"])
    with pytest.raises(ConfigurationError, match=f"lacks .*{missing}, .*upgrade saferetry"):
        shop.consume(app)
    assert shop.effects == []

    monkeypatch.delitem(sys.modules, "confluent_kafka.schema_registry")
    check_registry_client()  # a program without a registry is not concerned


@pytest.mark.parametrize(
    "patch", [lambda *args, **kwargs: None, mock.Mock()], ids=["wrapper", "mock"]
)
def test_a_patched_client_is_not_refused(monkeypatch, patch):
    monkeypatch.setattr(SchemaRegistryClient, "get_schema", patch)
    assert check_registry_client() is None
