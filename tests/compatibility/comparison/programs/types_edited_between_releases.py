"""A result and a waiting call that one release of a program stores, and the next one reads."""

import enum
import os
from typing import TypeAliasType
from uuid import UUID

from pydantic import BaseModel, create_model

from saferetry import App, MongoClient
from saferetry.errors import StoredValueError
from saferetry.testing import drain

client = MongoClient(os.environ["MONGODB_URI"])


def release(name, annotation, result):
    app = App(f"{os.environ['TOPIC']}-{name}", client)

    @app.after_commit
    def notify(value: annotation):
        print(name, "call:", repr(value))

    @app.once(key="key")
    def place(key) -> annotation:
        notify(result)
        return result

    return app, place


def deploy(name, former, value, present):
    release(name, former, value)[1](1)
    app, place = release(name, present, value)
    try:
        print(name, "repeat:", repr(place(1)))
        drain(app)
    except StoredValueError:
        print(name, "refused")


class Mail(BaseModel):
    to: str


def order_with(statuses):
    payment = enum.Enum("Status", "NEW PAID FAILED", start=0)
    return create_model(
        "Order",
        status=(enum.Enum("Status", statuses), ...),
        payment=(payment, ...),
    )


ID = "00000000-0000-0000-0000-000000000007"
deploy("uuid", TypeAliasType("OrderId", str), ID, TypeAliasType("OrderId", UUID))
deploy("number", TypeAliasType("OrderId", str), ID, TypeAliasType("OrderId", int))
deploy("model", dict, {"_id": 7, "to": "ann"}, Mail)

Order = order_with("NEW PAID")
deploy("namesakes", Order, Order(status=1, payment=1), order_with("NEW PAID SHIPPED"))

Plan = enum.Enum("Plan", "BASIC PRO TEAM")
deploy("retired", Plan, Plan.TEAM, enum.Enum("Plan", {"BASIC": 1, "TEAM": 3}))
deploy("renamed", Plan, Plan.PRO, enum.Enum("Plan", "BASIC PLUS TEAM"))
