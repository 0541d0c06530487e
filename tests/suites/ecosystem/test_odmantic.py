"""ODMantic starts a session for each `save`, and sends only the fields that it has not saved."""

from __future__ import annotations  # without it, ODMantic finds no fields on Python 3.14

from contextlib import suppress

import odmantic
import pytest

from saferetry import App, MongoClient
from saferetry.errors import SafeRetryError
from tests.support import random_name


class Order(odmantic.Model):
    item: str
    model_config = {"collection": "orders"}  # noqa: RUF012 - ODMantic's convention


def test_save_joins_and_is_repeated_after_a_rollback(shop):
    errors = [TimeoutError()]
    with MongoClient(shop.uri) as client:
        engine = odmantic.SyncEngine(client, shop.db.name)
        app = App(random_name("app"), client)

        class Cart:
            def __init__(self):
                self.order = Order(item="book")

            @app.once(key="key", retry_on=TimeoutError)
            def check_out(self, key):
                engine.save(self.order)
                with suppress(LookupError), engine.transaction() as transaction:
                    transaction.save(Order(item="undone"))
                    raise LookupError
                if errors:
                    raise errors.pop()

        shop.lose_replies()
        for _ in range(2):
            Cart().check_out("k")
            assert shop.orders("item") == [["book"]]
    assert shop.replies_were_lost()


def test_a_rollback_is_loud_only_for_a_document_that_the_handler_has_not_loaded(shop):
    with MongoClient(shop.uri) as client:
        engine = odmantic.SyncEngine(client, shop.db.name)
        order = engine.save(Order(item="book"))
        order.item = "pen"
        errors = [TimeoutError(), None, TimeoutError()]

        @App(random_name("app"), client).once(key="key", retry_on=TimeoutError)
        def change(key):
            engine.save(order if key == "held" else Order(item=key))
            if error := errors.pop():
                raise error

        change("new")
        with pytest.raises(SafeRetryError, match="Load it again"):
            change("held")
    assert shop.orders("item") == [["book"], ["new"]]
