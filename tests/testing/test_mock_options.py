"""The mock takes the arguments of the production client."""

from decimal import Decimal

import pytest

from saferetry import App
from saferetry.testing import MockClient
from tests.testing.programs import DECIMALS, NOON, TOKEN, UUIDS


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
