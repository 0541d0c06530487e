"""Tests of the Django recipe, which `test_recipes.py` gives to Django's own test runner."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from unittest import mock

import pytest
from bson import ObjectId
from django.db import DatabaseError, connection
from django.db.backends.base.base import RAN_DB_VERSION_CHECK
from django.db.models import Value
from django.db.models.functions import Concat
from django.test import SimpleTestCase, TestCase
from django_mongodb_backend import transaction
from django_shop import Order, place, shop
from pymongo.errors import AutoReconnect, PyMongoError

from saferetry.errors import ConfigurationError, TransactionUsageError, may_have_been_applied
from saferetry.testing import lose_reply


def items():
    return sorted(Order.objects.values_list("item", flat=True))


def create_and_roll_back():
    with suppress(LookupError), transaction.atomic():
        Order.objects.create(item="undone")
        raise LookupError


class RecipeTests(SimpleTestCase):
    databases = "__all__"

    def tearDown(self):
        Order.objects.all().delete()

    def test_a_repeated_request_gets_the_first_response(self):
        first, second, reused = (
            self.client.post(
                "/customers/alice/orders", {"item": item}, headers={"Idempotency-Key": "k"}
            )
            for item in ("book", "book", "pen")
        )
        assert first.json() == second.json() == {"id": str(Order.objects.get().pk)}
        assert reused.status_code == 422

    def test_an_empty_or_missing_key_is_refused(self):
        for headers in ({"Idempotency-Key": ""}, {}):
            response = self.client.post("/customers/eve/orders", {"item": "book"}, headers=headers)
            assert response.status_code == 400
        assert items() == []

    def test_atomic_joins_and_rolls_back_its_part(self):
        @shop.once(key="key")
        def handle(key):
            create_and_roll_back()
            with transaction.atomic():
                Order.objects.create(item=key)
            assert items() == [key]
            if key == "fails":
                raise LookupError

        with pytest.raises(LookupError):
            handle("fails")
        handle("kept")
        handle("kept")
        assert items() == ["kept"]

    def test_only_a_risky_retry_is_reported(self):
        order = Order.objects.create(item="book")
        orders = Order.objects.filter(pk__in=[order.pk, ObjectId()])  # Django sends `update_many`
        assign = partial(orders.update, item="book")
        append = partial(orders.update, item=Concat("item", Value("s")))
        with lose_reply(shop.client, times=1), pytest.raises((AutoReconnect, DatabaseError)):
            assign()
        with self.assertNoLogs("saferetry"):
            assign()
        with self.assertLogs("saferetry") as logs:
            append()
        assert "may have been applied twice" in "".join(logs.output)

    def test_atomic_around_a_handler_is_refused(self):
        with transaction.atomic(), pytest.raises(TransactionUsageError, match="before the call"):
            place("bob", "k", "book")
        assert items() == []

    def test_atomic_still_rolls_back_after_a_failed_commit(self):
        with pytest.raises(AutoReconnect), transaction.atomic():
            connection.session.commit_transaction()
            connection.session.commit_transaction = mock.Mock(side_effect=AutoReconnect)
        create_and_roll_back()
        assert items() == []

    def test_bulk_create_that_has_stored_a_batch_may_have_been_applied(self):
        client = connection.database.client
        select, answers = client._select_server, iter([True])

        def select_only_once(*args, **kwargs):
            if not next(answers, False):
                raise PyMongoError("no server")  # unlike a timeout, it is not retried
            return select(*args, **kwargs)

        outage = mock.patch.object(client, "_select_server", select_only_once)
        with outage, pytest.raises(DatabaseError) as caught:
            Order.objects.bulk_create([Order(item="book"), Order(item="pen")], batch_size=1)
        assert items() == ["book"]
        assert may_have_been_applied(caught.value.__cause__)

    def test_first_connection_may_be_made_in_a_handler(self):
        RAN_DB_VERSION_CHECK.clear()
        with ThreadPoolExecutor() as pool:
            pool.submit(place, "carol", "k", "book").result()
        assert items() == ["book"]

    def test_on_commit_is_refused_only_in_a_handler(self):
        callback = mock.Mock()

        def notify(key):
            with transaction.atomic():
                transaction.on_commit(callback)

        with pytest.raises(TransactionUsageError, match="on_commit"):
            shop.once(key="key")(notify)("k")
        notify("k")
        callback.assert_called_once()

    def test_a_model_as_the_result_gets_advice_that_works(self):
        @shop.once(key="key")
        def create(key) -> Order:
            return Order.objects.create(item=key)

        @shop.once(key="key")
        def create_and_return_pk(key):
            return Order.objects.create(item=key).pk

        with pytest.raises(ConfigurationError, match="Use its primary key"):
            create("k")
        assert create_and_return_pk("k") == create_and_return_pk("k") == Order.objects.get().pk


class FlushTests(TestCase):
    def tearDown(self):
        Order.objects.all().delete()  # Django flushes only the models of installed apps

    def check_that_the_same_key_is_new(self, item):
        @shop.once(key="key")
        def announce(key, item):
            shop.publish("orders", item.encode())

        announce("k", item)
        assert place("dave", "k", item) == str(Order.objects.get(item=item).pk)
        assert connection.database.saferetry_outbox.count_documents({}) == 1

    def test_one(self):
        self.check_that_the_same_key_is_new("book")

    def test_another(self):
        self.check_that_the_same_key_is_new("pen")
