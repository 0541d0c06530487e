"""The bodies of requests, responses and messages. Amounts are in cents."""

from typing import Literal

from pydantic import BaseModel, Field


class Product(BaseModel):
    """An article's price and the number in stock."""

    price: int = Field(ge=0, le=100_000_000)
    stock: int = Field(ge=0, le=1_000_000)


class Line(BaseModel):
    """One article of an order."""

    sku: str
    quantity: int = Field(gt=0, le=1_000)


class Cart(BaseModel):
    """What a customer wants to order."""

    lines: list[Line] = Field(min_length=1, max_length=100)


class Order(BaseModel):
    """An order whose stock is reserved."""

    id: str
    customer: str
    lines: list[Line]
    total: int
    paid: int = 0
    status: Literal["open", "paid"] = "open"


class Payment(BaseModel):
    """A full or partial payment, as the payment provider publishes it."""

    id: str = Field(min_length=1, max_length=100)
    order_id: str
    amount: int = Field(gt=0)
