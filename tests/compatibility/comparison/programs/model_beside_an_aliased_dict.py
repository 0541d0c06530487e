"""A handler with a decoder of its own gets its model, although an alias also allows a dict."""

import json
import os
from typing import Any

import pydantic

from saferetry import App, MongoClient
from saferetry.testing import feed


class Order(pydantic.BaseModel):
    cents: int


type Legacy = dict[str, Any]
type Event = Order | Legacy

with MongoClient(os.environ["MONGODB_URI"]) as client:
    app = App(os.environ["TOPIC"], client)

    @app.topic("orders", value=json.loads)
    def handle(event: Event) -> None:
        print(repr(event))

    feed(app, "orders", {"cents": 5}, {"amount": 5})
