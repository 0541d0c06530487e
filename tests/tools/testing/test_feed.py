"""Messages for tests, and their delivery to a topic's handler without a broker."""

import json
import threading
from dataclasses import dataclass
from types import SimpleNamespace
from unittest import mock

import pytest
from pydantic import BaseModel, Field, PydanticUserError, ValidationError

from saferetry import App
from saferetry.errors import ConfigurationError, SafeRetryError, TransactionUsageError
from saferetry.testing import (
    AsyncMockClient,
    MockClient,
    deliver_twice,
    feed,
    feed_async,
    lose_reply,
    make_message,
)
from tests.support.driving import done


@dataclass
class Order:
    quantity: int


@pytest.fixture(params=["in_memory", pytest.param("on_server", marks=pytest.mark.server)])
def shop(request, api):
    return request.getfixturevalue(request.param)


def subscribe(shop, **options):
    """Add a handler that stores each value, and then fails if it is b"bad"."""

    async def handle(delivery):
        for message in delivery if isinstance(delivery, list) else [delivery]:
            shop.attempts += 1
            await done(shop.db.c.insert_one({"value": message.value()}))
            if message.value() == b"bad":
                raise LookupError

    return shop.app.topic("orders", **options)(shop.api.function(handle))


async def stored(shop):
    return [each["value"] for each in await done(shop.db.c.find().to_list())]


def test_make_message_encodes_its_parts():
    class Payment(BaseModel):
        order: Order = Field(alias="Order")

    message = make_message([Payment(Order=Order(2))], key="é", headers={"a": "b"}, offset=0)
    assert json.loads(message.value()) == [{"Order": {"quantity": 2}}]
    assert (message.key(), message.headers(), message.offset()) == ("é".encode(), [("a", b"b")], 0)
    assert make_message().value() is None


async def test_direct_call_recognises_a_redelivered_message(shop):
    handle = subscribe(shop)
    for _ in range(2):
        await done(deliver_twice(handle, make_message("a")))
    assert await stored(shop) == [b"a", b"a"]


@pytest.mark.parametrize("stub", [SimpleNamespace, mock.Mock, mock.MagicMock])
@pytest.mark.parametrize("batch", [False, True])
async def test_each_stub_is_a_new_message_in_memory(in_memory, stub, batch):
    handle = subscribe(in_memory, batch=batch)

    async def deliver(value):
        message = stub(value=lambda: value)
        await done(handle([message] if batch else message))

    await deliver(b"a")
    await deliver(b"a")
    with pytest.raises(LookupError):
        await deliver(b"bad")
    assert await stored(in_memory) == [b"a", b"a"]


async def test_stub_is_refused_on_a_server(on_server):
    with pytest.raises(ConfigurationError, match="not a Kafka message"):
        await done(subscribe(on_server)(SimpleNamespace(value=lambda: b"a")))


@pytest.mark.parametrize("options", [{}, {"max_batch_size": 10}, {"batch": True}], ids=str)
async def test_only_the_failed_message_is_rolled_back_and_dead_lettered(shop, options):
    subscribe(shop, dead_letters="dead", **options)
    assert await feed_async(shop.app, "orders", "a") == []
    (letter,) = await feed_async(shop.app, "orders", "b", make_message("bad", key="k"), "c")
    assert (letter.topic, type(letter.exception)) == ("dead", LookupError)
    message = letter.message
    assert (message.topic(), message.offset(), message.key()) == ("orders", 2, b"k")
    assert await stored(shop) == [b"a", b"b", b"c"]


async def test_values_are_decoded(in_memory):
    received = []

    async def handle(message):
        received.append((message.partition(), message.value()))

    in_memory.app.topic("orders", value=Order, dead_letters="dead")(in_memory.api.function(handle))
    (letter,) = await feed_async(in_memory.app, "orders", Order(1), {}, make_message(partition=3))
    assert received == [(0, Order(1)), (3, None)]
    assert isinstance(letter.exception, ValidationError)


async def test_on_failure_replaces_the_writes(in_memory):
    async def on_failure(failure):
        await done(in_memory.db.c.insert_one({"value": failure.key}))

    subscribe(in_memory, on_failure=in_memory.api.function(on_failure))
    assert await feed_async(in_memory.app, "orders", "bad", "a") == []
    assert await stored(in_memory) == ["orders/0/0", b"a"]


@pytest.mark.parametrize(
    ("options", "error", "attempts"),
    [
        ({}, LookupError, 1),
        ({"dead_letters": "dead", "max_consecutive_failures": 2}, SafeRetryError, 2),
        ({"dead_letters": "dead", "retry_on": LookupError}, LookupError, 10),
    ],
)
async def test_error_that_stops_or_stalls_a_consumer_is_raised(in_memory, options, error, attempts):
    subscribe(in_memory, **options)
    with pytest.raises(error):
        await feed_async(in_memory.app, "orders", "bad", "bad", "a")
    assert in_memory.attempts == attempts
    assert await stored(in_memory) == []


async def test_lost_replies_are_those_of_the_commit(on_server):
    subscribe(on_server)
    with lose_reply(on_server.client):
        await feed_async(on_server.app, "orders", "a")
    assert await stored(on_server) == [b"a"]


async def test_without_a_transaction_failed_writes_stay(in_memory):
    subscribe(in_memory, dead_letters="dead", transaction=False)
    assert len(await feed_async(in_memory.app, "orders", "bad", "a")) == 1
    assert await stored(in_memory) == [b"bad", b"a"]


@pytest.mark.parametrize("transaction", [True, False])
async def test_real_client_is_refused_and_not_dead_lettered(in_memory, on_server, transaction):
    subscribe(on_server, dead_letters="dead", transaction=transaction)
    on_server.app.client = in_memory.client
    with pytest.raises(TransactionUsageError, match="patch the variable"):
        await feed_async(on_server.app, "orders", "a")
    assert await stored(on_server) == []


def test_sync_test_can_feed_sync_and_async_handlers():
    received = []

    async def handle(message):
        received.append(message.value())

    for client, function in (
        (MockClient(), lambda message: received.append(message.value())),
        (AsyncMockClient(), handle),
    ):
        app = App("shop", client)
        app.topic("orders")(function)
        feed(app, "orders", "a")
    assert received == [b"a", b"a"]


async def test_misuse_is_explained():
    app = App("shop", AsyncMockClient())
    with pytest.raises(ConfigurationError, match="await feed_async"):
        feed(app, "orders")
    with pytest.raises(ConfigurationError, match="no handler for 'orders'"):
        await feed_async(app, "orders")


def test_make_message_refuses_a_value_without_a_json_form():
    with pytest.raises(PydanticUserError):
        make_message({"lock": threading.Lock()})


def test_broken_json_that_mentions_an_object_id_is_dead_lettered():
    app = App("shop", MockClient())
    app.topic("orders", value=Order, dead_letters="dead")(lambda message: None)
    (letter,) = feed(app, "orders", b'{"$oid": ')
    assert isinstance(letter.exception, ValidationError)


def test_type_that_no_decoded_data_would_fit_is_refused_and_not_dead_lettered():
    @dataclass
    class Locked:
        event: threading.Event

    app = App("shop", MockClient())

    @app.topic("orders", value=json.loads, dead_letters="dead")
    def handle(order: Locked):
        raise AssertionError

    with pytest.raises(ConfigurationError, match="Let the decoder build that type"):
        feed(app, "orders", {"event": 1})
