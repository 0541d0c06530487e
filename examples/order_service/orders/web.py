"""The HTTP API: `uvicorn orders.web:api`."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated, Any

from fastapi import FastAPI, Header, HTTPException

from orders import service
from orders.models import Cart, Order, Product
from saferetry import MongoClient
from saferetry.errors import KeyReusedError

# Stands in for authentication: a real service takes the customer from a verified token.
Customer = Annotated[str, Header(alias="X-Customer", min_length=1, max_length=100)]
IdempotencyKey = Annotated[str, Header(min_length=1, max_length=100)]


@asynccontextmanager
async def lifespan(_api: FastAPI) -> AsyncIterator[None]:
    """Connect to MongoDB for as long as the server runs."""
    with MongoClient[dict[str, Any]](os.environ["MONGODB_URI"]) as client:
        service.app.client = client
        yield


api = FastAPI(title="Orders", lifespan=lifespan)


@api.put("/products/{sku}", status_code=204)
def put_product(sku: str, product: Product) -> None:
    """Set an article's price and stock."""
    service.save_product(sku, product)


@api.post("/orders", status_code=201)
def post_order(cart: Cart, customer: Customer, idempotency_key: IdempotencyKey) -> Order:
    """Place an order. After a timeout or a 5xx, repeat the request with the same key."""
    try:
        return service.place_order(customer, idempotency_key, cart)
    except KeyReusedError as exc:
        raise HTTPException(422, "This Idempotency-Key belongs to a different order") from exc
    except service.OutOfStockError as exc:
        raise HTTPException(409, f"Out of stock: {exc}") from exc


@api.get("/orders/{order_id}")
def get_order(order_id: str, customer: Customer) -> Order:
    """Return an order with its current status."""
    order = service.find_order(customer, order_id)
    if order is None:
        raise HTTPException(404, "No such order")
    return order
