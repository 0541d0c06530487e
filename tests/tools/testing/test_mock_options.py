"""The mock takes the arguments of the production client."""

from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from unittest import mock

import pytest
from bson import Decimal128
from pymongo.errors import AutoReconnect

from saferetry import App
from saferetry.testing import MockClient
from tests.tools.testing.programs import DECIMALS, NOON, TOKEN, UUIDS


@pytest.mark.parametrize(
    ("host", "options", "value"),
    [
        ("mongodb://localhost/shop?uuidRepresentation=standard", {}, TOKEN),
        (["mongodb://localhost/shop?w=1&uuidrepresentation=pythonLegacy"], {}, TOKEN),
        (None, {"uuidRepresentation": "standard"}, TOKEN),
        ("mongodb://localhost/shop?tz_aware=true", {}, NOON),
        ("mongodb://localhost/shop?tz_aware=false", {"tz_aware": True}, NOON),
        ("localhost", {"type_registry": DECIMALS}, Decimal("9.90")),
    ],
)
def test_codec_options_let_a_value_through_without_a_warning(host, options, value):
    client = MockClient(host, **options)

    @App("shop", client, database="shop").once(key="key")
    def place(key):
        client.shop.orders.insert_one({"value": value})
        return client.shop.orders.find_one({"value": value})["value"]

    assert [place("order-1"), place("order-1")] == [value, value]


def test_warning_names_the_remedy_and_the_line_and_keeps_the_write():
    orders = MockClient().shop.orders
    with pytest.warns(UserWarning, match="uuidRepresentation.* pass them to the mock") as caught:
        orders.insert_one({"_id": TOKEN})
    assert [warning.filename for warning in caught] == [__file__]
    assert orders.distinct("_id") == [TOKEN]


def test_codec_options_of_one_database_object_do_not_spread():
    client = MockClient()
    assert client.get_database("shop", codec_options=UUIDS).codec_options == UUIDS
    assert client.shop.codec_options == client.codec_options


@pytest.mark.parametrize("codec", [None, UUIDS])
def test_method_can_be_patched(codec):
    client = MockClient()

    def orders():
        return client.get_database("shop", codec_options=codec).orders

    with (
        mock.patch.object(orders(), "insert_one", side_effect=AutoReconnect),
        pytest.raises(AutoReconnect),
    ):
        orders().insert_one({})


def test_value_that_was_read_matches_its_own_document():
    orders = MockClient(type_registry=DECIMALS).shop.orders
    orders.insert_one({"total": Decimal128("9.90")})
    assert orders.count_documents(orders.find_one()) == 1


def test_latest_date_can_be_read_in_an_eastern_time_zone():
    never = datetime(9999, 12, 31, 23, 59, tzinfo=UTC)
    orders = MockClient(tz_aware=True, tzinfo=timezone(timedelta(hours=2))).shop.orders
    orders.insert_one({"expires": never})
    assert orders.find_one()["expires"] == never


def test_invalid_option_in_the_uri_is_ignored():
    assert not MockClient("mongodb://localhost/shop?tz_aware=True").codec_options.tz_aware


def test_host_and_port_can_be_positional():
    assert MockClient("localhost", 27018).address == ("localhost", 27018)


def test_srv_name_is_not_looked_up(monkeypatch):
    monkeypatch.setattr("dns.resolver.resolve", lambda *_, **__: pytest.fail("a DNS query"))
    assert MockClient("mongodb+srv://db.shop.invalid/shop").get_default_database().name == "shop"


def test_database_can_be_dropped_by_its_object():
    client = MockClient()
    client.shop.orders.insert_one({})
    client.drop_database(client.shop)
    assert client.list_database_names() == []
