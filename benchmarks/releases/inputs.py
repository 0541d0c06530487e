"""The values that the programs store, publish and consume. They are the same in every process."""

from __future__ import annotations

import dataclasses
import datetime as dt
from decimal import Decimal
from random import Random
from typing import Any

from bson import Decimal128
from pydantic import BaseModel

_PLACED = dt.datetime(2026, 3, 1, 9, 30, 15, 123456, dt.UTC)


class Line(BaseModel):
    sku: str
    quantity: int
    price: Decimal
    weight: float


class Order(BaseModel):
    customer: str
    placed: dt.datetime
    total: Decimal
    lines: list[Line]


class Event(BaseModel):
    """An order with an ID that can be its idempotency key."""

    id: str
    order: Order


@dataclasses.dataclass
class LineData:
    sku: str
    quantity: int
    price: Decimal
    weight: float


@dataclasses.dataclass
class OrderData:
    customer: str
    placed: dt.datetime
    total: Decimal
    lines: list[LineData]


class Trip(BaseModel):
    """One amount beside many floats with all of their digits."""

    rider: str
    fare: Decimal
    route: list[float]


def order_dict(lines: int) -> dict[str, Any]:
    random = Random(lines)
    items = [
        {
            "sku": f"sku-{random.randrange(10**6)}",
            "quantity": random.randint(1, 9),
            "price": Decimal(random.randrange(100, 20_000)).scaleb(-2),
            "weight": round(random.uniform(0.1, 30), 2),
        }
        for _ in range(lines)
    ]
    total = sum(item["price"] * item["quantity"] for item in items)
    return {"customer": "customer-4711", "placed": _PLACED, "total": total, "lines": items}


def order_model(lines: int) -> Order:
    return Order(**order_dict(lines))


def event(number: int, order: Order) -> Event:
    return Event(id=f"event-{number:012}", order=order)


def order_dataclass(lines: int) -> OrderData:
    fields = order_dict(lines)
    return OrderData(**{**fields, "lines": [LineData(**line) for line in fields["lines"]]})


def trip(floats: int) -> Trip:
    random = Random(floats)
    route = [random.uniform(-90, 90) for _ in range(floats)]
    return Trip(rider="rider-4711", fare=Decimal("23.40"), route=route)


def receipt() -> dict[str, Any]:
    return {"order": "order-4711", "status": "paid", "cents": 2_340}


def rows(count: int) -> list[dict[str, Any]]:
    """Return a report with what plain BSON changes: tuples, and times with microseconds."""
    random = Random(count)
    return [
        {
            "account": f"account-{number}",
            "period": (2026, random.randint(1, 12)),
            "booked": _PLACED + dt.timedelta(seconds=random.uniform(0, 10**6)),
            "amount": Decimal128(Decimal(random.randrange(10**6)).scaleb(-2)),
        }
        for number in range(count)
    ]


def plain_rows(count: int) -> list[dict[str, Any]]:
    """Return a report that BSON stores unchanged."""
    return [
        {"account": f"account-{number}", "cents": 7 * number, "tags": ["open", "retail"]}
        for number in range(count)
    ]


def django_save(fields: int) -> list[dict[str, Any]]:
    """Return the pipeline with which Django's MongoDB backend saves a model."""
    return [{"$set": {f"field_{each}": {"$literal": f"value {each}"} for each in range(fields)}}]


def django_increment() -> list[dict[str, Any]]:
    """Return the pipeline for `update(sold=F("sold") + 1)`."""
    return [{"$set": {"sold": {"$add": ["$sold", {"$literal": 1}]}}}]
