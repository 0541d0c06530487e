"""An ordinary order of 2.2 KB, with an address, twelve items, decimals and times."""

import json
import random
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from uuid import UUID

from pydantic import BaseModel

ITEMS = 12
_FIRST_ORDER = datetime(2026, 1, 1, tzinfo=UTC)


class Address(BaseModel):
    name: str
    street: str
    city: str
    postcode: str
    country: str = "US"


class Item(BaseModel):
    sku: str
    title: str
    quantity: int
    price: Decimal
    weight: float
    note: str | None = None


class Order(BaseModel):
    number: int
    customer: UUID
    placed: datetime
    due: datetime
    address: Address
    items: list[Item]
    total: Decimal
    currency: str = "USD"
    tags: list[str] = []


@dataclass
class AddressData:
    name: str
    street: str
    city: str
    postcode: str
    country: str = "US"


@dataclass
class ItemData:
    sku: str
    title: str
    quantity: int
    price: Decimal
    weight: float
    note: str | None = None


@dataclass
class OrderData:
    number: int
    customer: UUID
    placed: datetime
    due: datetime
    address: AddressData
    items: list[ItemData]
    total: Decimal
    currency: str = "USD"
    tags: list[str] = field(default_factory=list)


def encoded_order(number: int) -> bytes:
    """Return the JSON of an order. Each number has its own values, so that no cache can help."""
    draw = random.Random(number)
    placed = _FIRST_ORDER + timedelta(seconds=number, microseconds=draw.randrange(10**6))
    items = [
        {
            "sku": f"SKU-{draw.randrange(10**8):08}",
            "title": f"Stainless steel water bottle, model {draw.randrange(10**4)}",
            "quantity": draw.randrange(1, 10),
            "price": str(Decimal(draw.randrange(100, 50_000)).scaleb(-2)),
            "weight": draw.randrange(1, 5_000) / 1000,
            "note": draw.choice([None, "Please wrap it as a gift"]),
        }
        for _ in range(ITEMS)
    ]
    order = {
        "number": number,
        "customer": str(UUID(int=draw.getrandbits(128), version=4)),
        "placed": placed.isoformat(),
        "due": (placed + timedelta(days=3)).isoformat(),
        "address": {
            "name": f"Customer {number}",
            "street": f"{draw.randrange(1, 999)} Harbour Street",
            "city": "Portland",
            "postcode": f"{draw.randrange(10**5):05}",
            "country": "US",
        },
        "items": items,
        "total": str(sum(Decimal(item["price"]) * item["quantity"] for item in items)),
        "currency": "USD",
        "tags": ["web", "returning"],
    }
    return json.dumps(order).encode()
