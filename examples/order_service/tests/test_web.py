"""The HTTP API on a real replica set."""

from collections.abc import Iterator

import pytest
from fastapi.testclient import TestClient

from orders.service import app, database
from orders.web import api
from saferetry.testing import feed, lose_reply

KEY = {"Idempotency-Key": "request-1"}


@pytest.fixture
def http(replica_set_uri: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[TestClient]:
    monkeypatch.setenv("MONGODB_URI", replica_set_uri)
    with TestClient(api, headers={"X-Customer": "ann"}) as client:
        client.put("/products/book", json={"price": 1_500, "stock": 5}).raise_for_status()
        yield client


def books(quantity: int) -> dict[str, object]:
    return {"lines": [{"sku": "book", "quantity": quantity}]}


def test_order_survives_lost_replies_and_a_repeated_request(http: TestClient) -> None:
    with lose_reply(app.client):
        first = http.post("/orders", json=books(2), headers=KEY)
    second = http.post("/orders", json=books(2), headers=KEY)
    assert first.status_code == second.status_code == 201
    assert first.json() == second.json()
    assert database().products.distinct("stock") == [3]


def test_payment_survives_lost_replies(http: TestClient) -> None:
    order_id = http.post("/orders", json=books(2), headers=KEY).json()["id"]
    with lose_reply(app.client):
        feed(app, "payments", {"id": "payment-1", "order_id": order_id, "amount": 3_000})
    order = http.get(f"/orders/{order_id}").json()
    assert (order["status"], order["paid"]) == ("paid", 3_000)


def test_key_of_another_order_is_refused(http: TestClient) -> None:
    http.post("/orders", json=books(2), headers=KEY)
    assert http.post("/orders", json=books(1), headers=KEY).status_code == 422


@pytest.mark.parametrize("headers", [{"Idempotency-Key": ""}, {}])
def test_order_without_a_key_is_refused(http: TestClient, headers: dict[str, str]) -> None:
    assert http.post("/orders", json=books(2), headers=headers).status_code == 422
    assert database().products.distinct("stock") == [5]


def test_rejected_order_leaves_its_key_unused(http: TestClient) -> None:
    assert http.post("/orders", json=books(6), headers=KEY).status_code == 409
    assert http.post("/orders", json=books(5), headers=KEY).status_code == 201
