"""A message's baggage reaches its handler, and what that handler publishes and calls."""

import pytest
from opentelemetry import baggage, context

from saferetry import App, AsyncMongoClient, MongoClient
from saferetry.testing import AsyncMockClient, MockClient, drain, feed_async
from tests.support import eventually
from tests.support.driving import Api, done
from tests.worker.consumer.waiting import both_apis
from tests.worker.runtime.telemetry import (
    baggage_headers,
    finished_spans,
    produce_with_baggage,
    receipts,
)

__all__ = ["finished_spans", "receipts"]

pytestmark = pytest.mark.usefixtures("finished_spans")


@both_apis
def test_each_message_passes_on_only_its_own_baggage(shop, receipts, api_name):
    api = Api(api_name)
    app = shop.app(client=AsyncMongoClient if api.is_async else MongoClient)
    in_handler, in_call = {}, {}

    @app.after_commit
    def notify(order):
        in_call[order] = dict(baggage.get_all())

    async def on_order(message):
        order = message.value().decode()
        in_handler[order] = dict(baggage.get_all())
        app.publish(receipts, order)
        notify(order)

    app.topic(shop.name)(api.function(on_order))
    produce_with_baggage(shop, b"book", b"tenant=north")
    shop.produce(["pen"])
    produce_with_baggage(shop, b"lamp", b"\xff")
    with shop.running(app):
        eventually(lambda: len(in_call) == 3)
        published = shop.read(receipts, 3)
    assert in_handler == in_call == {"book": {"tenant": "north"}, "pen": {}, "lamp": {}}
    assert baggage_headers(published) == [[b"tenant=north"], [], []]


def test_a_handler_can_publish_other_baggage_than_it_has_received(shop, receipts):
    app = shop.app()

    @app.topic(shop.name)
    def on_order(message):
        app.publish(receipts, "by a header", headers={"baggage": "tenant=south"})
        token = context.attach(baggage.set_baggage("tenant", "west"))
        app.publish(receipts, "by the context", headers=message.headers())
        context.detach(token)

    produce_with_baggage(shop, b"book", b"tenant=north")
    with shop.running(app):
        published = shop.read(receipts, 2)
    assert baggage_headers(published) == [[b"tenant=south"], [b"tenant=west"]]


@both_apis
async def test_feed_and_drain_keep_the_baggage_that_a_test_sets(api_name):
    api = Api(api_name)
    app = App("baggage", AsyncMockClient() if api.is_async else MockClient())
    seen = []

    @app.after_commit
    def notify():
        seen.append(dict(baggage.get_all()))

    @app.topic("orders")
    @api.function
    async def on_order(message):
        seen.append(dict(baggage.get_all()))
        notify()

    token = context.attach(baggage.set_baggage("tenant", "north"))
    await feed_async(app, "orders", "book")
    context.detach(token)
    token = context.attach(baggage.set_baggage("user", "7"))
    await done(drain(app))
    context.detach(token)
    assert seen == [{"tenant": "north"}, {"tenant": "north", "user": "7"}]
