"""The app of the soak test, which `saferetry run` gets from `create_app`."""

from __future__ import annotations

import json
import os
import socket
import threading

from pydantic import BaseModel

from saferetry import App, Message, MongoClient
from tests.suites.campaign.worker_soak import timers, usage

NAME = "soak"  # of the app, its group and its database
TOPICS = [f"orders-{number}" for number in range(40)]
BATCH_TOPICS = TOPICS[::2]
DEAD_LETTERS = "dead"
RECEIPTS = "receipts"


class Order(BaseModel):
    id: int
    cents: int


def create_app() -> App:
    """Return the app, after preparing the process for being measured."""
    timers.install()
    uri = os.environ["SOAK_URI"]
    client = MongoClient(uri, socketTimeoutMS=10_000, heartbeatFrequencyMS=1_000)
    app = App(NAME, client, database=NAME)
    _add_handlers(app, client[NAME])
    listener = socket.create_server(("127.0.0.1", int(os.environ["SOAK_PORT"])))
    threading.Thread(target=_serve_samples, args=[listener], daemon=True).start()
    usage.prepare()
    return app


def _add_handlers(app: App, db) -> None:
    def book(topic: str, cents: int) -> None:
        db.totals.update_one({"_id": topic}, {"$inc": {"cents": cents}}, upsert=True)

    @app.after_commit
    def notify(order: Order) -> None:
        db.notices.update_one({"_id": "last"}, {"$set": {"order": order.id}}, upsert=True)

    @app.once(key="order_id")
    def send_receipt(order_id: int, cents: int) -> None:
        app.publish(RECEIPTS, {"cents": cents}, key=str(order_id))

    def on_order(message: Message[Order]) -> None:
        order = message.value()
        book(message.topic(), order.cents)
        send_receipt(order.id, order.cents)
        notify(order)

    def on_orders(messages: list[Message[Order]]) -> None:
        book(messages[0].topic(), sum(each.value().cents for each in messages))

    for topic in TOPICS:
        is_batch = topic in BATCH_TOPICS
        register = app.topic(topic, batch=is_batch, dead_letters=DEAD_LETTERS)
        register(on_orders if is_batch else on_order)


def _serve_samples(listener: socket.socket) -> None:
    """Answer each connection with the process's usage and its requests so far."""
    while True:
        with listener.accept()[0] as connection, timers.gauge_lock:
            sample = {"usage": usage.measure(), "requests": timers.requests}
            connection.sendall(json.dumps(sample).encode())
