"""A `type` alias of a handler's parameter means what its value means."""

import threading
from typing import Annotated

import pytest
from faststream import Depends

from saferetry import App
from saferetry.errors import ConfigurationError
from saferetry.testing import MockClient, make_message

type Skus = list[str]
type Lock = Annotated[object, Depends(threading.Lock)]


@pytest.fixture
def app():
    return App("shop", MockClient(), database="shop")


def test_a_handler_of_plain_data_needs_a_key(app):
    def ship(skus: Skus): ...

    with pytest.raises(ConfigurationError, match="no idempotency key"):
        app.once(ship)


def test_an_injected_service_is_not_compared(app):
    @app.once
    def ship(message, lock: Lock):
        app.client.shop.parcels.insert_one({})

    message = make_message(b"book")
    ship(message, threading.Lock())
    ship(message, threading.Lock())
    assert app.client.shop.parcels.count_documents({}) == 1
