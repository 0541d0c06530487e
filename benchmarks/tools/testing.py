"""The cases of `saferetry.testing`. Each sets a test up, and returns the work that is measured."""

import asyncio
import json
import os
from collections.abc import Callable
from functools import partial
from typing import NamedTuple
from uuid import uuid4

from saferetry import App, MongoClient
from saferetry.testing import (
    AsyncMockClient,
    MockClient,
    deliver_twice,
    drain,
    feed,
    feed_async,
    lose_reply,
    make_message,
)

type Work = Callable[[], None]


class Case(NamedTuple):
    usual_size: int
    prepare: Callable[[int], Work]


def orders(count: int) -> list[dict]:
    lines = [{"sku": f"größe-{number}", "quantity": number} for number in range(3)]
    return [{"id": str(uuid4()), "account": each % 20, "lines": lines} for each in range(count)]


def new_app(client_class: type = MockClient):
    name = os.environ["BENCHMARK_NAME"]
    client = client_class(os.environ["BENCHMARK_URI"], socketTimeoutMS=60_000)
    return App(name, client, database=name), client[name]


def store(database, order: dict) -> None:
    database.orders.insert_one(dict(order))
    database.accounts.update_one({"_id": order["account"]}, {"$inc": {"n": 1}}, upsert=True)


def make_messages(size: int) -> Work:
    values = orders(size)

    def work() -> None:
        for value in values:
            make_message(value, key=value["id"], headers={"source": "web"})

    return work


def feed_orders(size: int, client_class: type = MockClient, **options: object) -> Work:
    app, database = new_app(client_class)
    values = orders(size)

    @app.topic("orders", dead_letters="dead", **options)
    def on_order(order: dict) -> None:
        store(database, order)

    def work() -> None:
        assert feed(app, "orders", *values) == []
        assert database.orders.count_documents({}) == size

    return work


def feed_failures(size: int) -> Work:
    app, database = new_app()
    values = [each for order in orders(size // 2) for each in (order, b"not JSON")]

    @app.topic("orders", dead_letters="dead")
    def on_order(order: dict) -> None:
        store(database, order)

    def work() -> None:
        assert len(feed(app, "orders", *values)) == size // 2

    return work


def feed_orders_async(size: int) -> Work:
    app, database = new_app(AsyncMockClient)
    values = orders(size)

    @app.topic("orders")
    async def on_order(message) -> None:
        await database.orders.insert_one(json.loads(message.value()))

    async def work() -> None:
        await feed_async(app, "orders", *values)
        assert await database.orders.count_documents({}) == size

    return lambda: asyncio.run(work())


def call_handler(size: int) -> Work:
    app, database = new_app()
    values = orders(size)

    @app.once(key="order.id")
    def place(order):
        store(database, order)

    def work() -> None:
        for order in values:
            place(order)

    return work


def call_handler_async(size: int) -> Work:
    app, database = new_app(AsyncMockClient)
    values = orders(size)

    @app.once(key="order.id")
    async def place(order):
        await database.orders.insert_one(dict(order))

    async def work() -> None:
        for order in values:
            await place(order)

    return lambda: asyncio.run(work())


def read_cursor(size: int) -> Work:
    _, database = new_app()
    values = orders(size)

    def work() -> None:
        database.orders.insert_many(values)
        assert len(list(database.orders.find().sort("id"))) == size

    return work


def change_each(size: int, field: str = "_id") -> Work:
    app, database = new_app()
    database.orders.insert_many(values := orders(size))

    @app.once(key="day")
    def archive(day):
        for order in values:
            database.orders.update_one({field: order[field]}, {"$set": {"archived": day}})
            database.archive.insert_one(database.orders.find_one({field: order[field]}))
            database.orders.delete_one({field: order[field]})

    return partial(archive, "monday")


def drain_outbox(size: int, client_class: type = MockClient) -> Work:
    app, _ = new_app(client_class)
    sent = []

    @app.after_commit
    def confirm(order):
        sent.append(order)

    @app.once(key="day")
    def close(day):
        for order in orders(size):
            confirm(order["id"])
            app.publish("orders.placed", json.dumps(order).encode(), key=order["id"])

    close("monday")

    def work() -> None:
        assert len(drain(app)) == len(sent) == size

    return work


def deliver_beside(size: int, client_class: type = MockClient) -> Work:
    app, database = new_app(client_class)
    database.orders.insert_many(orders(size))

    @app.once(key="order.id")
    def place(order):
        store(database, order)

    return partial(deliver_twice, place, *orders(1))


def write_with_lost_replies(size: int) -> Work:
    app, database = new_app(MongoClient)
    values = orders(size)

    def work() -> None:
        with lose_reply(app.client):
            for order in values:
                database.orders.insert_one(order)

    return work


CASES = {
    "make_message: messages": Case(100, make_messages),
    "feed: messages": Case(30, feed_orders),
    "feed: messages with key=": Case(
        30, partial(feed_orders, key="order.id", same=("order.account",))
    ),
    "feed: messages, half failing": Case(20, feed_failures),
    "feed: messages, on a server": Case(20, partial(feed_orders, client_class=MongoClient)),
    "feed_async: messages": Case(30, feed_orders_async),
    "MockClient: handler calls": Case(30, call_handler),
    "AsyncMockClient: handler calls": Case(30, call_handler_async),
    "MockClient: documents in a cursor": Case(300, read_cursor),
    "MockClient: documents changed by _id": Case(20, change_each),
    "MockClient: documents changed by a field": Case(10, partial(change_each, field="id")),
    "drain: calls and messages": Case(20, drain_outbox),
    "drain: the same on a server": Case(20, partial(drain_outbox, client_class=MongoClient)),
    "deliver_twice: stored documents": Case(200, deliver_beside),
    "deliver_twice: the same on a server": Case(
        200, partial(deliver_beside, client_class=MongoClient)
    ),
    "lose_reply: writes": Case(20, write_with_lost_replies),
}
