"""The business logic, without a server or a broker."""

import pytest
from pydantic import ValidationError

from orders.models import Cart, Line, Order, Payment, Product
from orders.service import (
    OutOfStockError,
    UnknownOrderError,
    app,
    database,
    find_order,
    place_order,
    save_product,
)
from saferetry.testing import MockClient, deliver_twice, drain, feed

TWO_BOOKS = Line(sku="book", quantity=2)


@pytest.fixture(autouse=True)
def catalogue(mock_client: MockClient) -> None:
    app.client = mock_client
    save_product("book", Product(price=1_500, stock=5))


@pytest.fixture
def order() -> Order:
    return place_order("ann", "request-1", Cart(lines=[TWO_BOOKS]))


def balance(order: Order) -> tuple[str, int]:
    current = find_order(order.customer, order.id)
    assert current is not None
    return current.status, current.paid


def test_repeated_order_reserves_its_stock_once() -> None:
    order = deliver_twice(place_order, "ann", "request-1", Cart(lines=[TWO_BOOKS]))
    assert order.total == 3_000
    assert database().products.distinct("stock") == [3]


def test_nothing_is_reserved_if_one_line_is_out_of_stock() -> None:
    with pytest.raises(OutOfStockError):
        place_order("ann", "request-1", Cart(lines=[TWO_BOOKS, Line(sku="pen", quantity=1)]))
    assert database().products.distinct("stock") == [5]


def test_customers_do_not_share_keys_or_orders(order: Order) -> None:
    assert place_order("bob", "request-1", Cart(lines=[TWO_BOOKS])).id != order.id
    assert find_order("bob", order.id) is None


def test_payment_that_is_published_twice_is_booked_once(order: Order) -> None:
    half = Payment(id="payment-1", order_id=order.id, amount=1_500)
    assert feed(app, "payments", half, half) == []
    assert balance(order) == ("open", 1_500)


def test_order_is_confirmed_and_announced_once(
    order: Order, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    payment = Payment(id="payment-1", order_id=order.id, amount=3_000)
    feed(app, "payments", payment, payment)
    (event,) = drain(app)
    assert Order.model_validate_json(event.value) == find_order("ann", order.id)
    assert caplog.text.count(f"confirming order {order.id}") == 1


def test_bad_payments_are_dead_lettered_and_the_next_is_booked(order: Order) -> None:
    letters = feed(
        app,
        "payments",
        b"not JSON",
        Payment(id="payment-1", order_id="unknown", amount=3_000),
        Payment(id="payment-2", order_id=order.id, amount=3_000),
    )
    assert [type(letter.exception) for letter in letters] == [ValidationError, UnknownOrderError]
    assert balance(order) == ("paid", 3_000)
