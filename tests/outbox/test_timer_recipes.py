"""The manual's timers, and its step for renaming their app, as they are printed."""

import json
import re
import sys
from types import SimpleNamespace

import pytest

from saferetry import App, MongoClient
from saferetry.testing import drain
from tests.support.manual import BLOCK, ROOT


@pytest.fixture
def load(mongod, database_name, monkeypatch):
    """Return a function that runs `reservations.py` for an app with some name."""
    page = (ROOT / "docs/outbox.md").read_text(encoding="utf-8")
    (source,) = (text for _, name, text in BLOCK.findall(page) if name == "reservations.py")

    def load_as(name):
        app = App(name, client, database=database_name)
        monkeypatch.setitem(sys.modules, "orders", SimpleNamespace(app=app, client=client))
        namespace = {"__name__": "reservations"}
        exec(source.replace("client.shop", f"client.{database_name}"), namespace)
        return SimpleNamespace(**namespace)

    with MongoClient(mongod.uri) as client:
        yield load_as


def test_an_order_waits_for_its_stock_and_only_an_unpaid_reservation_expires(load):
    shop = load("shop")
    for order in ("paid", "unpaid", "unpaid"):
        shop.accept(order, "book")
    drain(shop.app, advance=90)
    shop.db.stock.insert_one({"_id": "book", "left": 5})
    drain(shop.app, advance=30)
    assert shop.db.stock.find_one()["left"] == 3
    shop.db.reservations.update_one({"_id": "paid"}, {"$set": {"paid": True}})
    drain(shop.app, advance=900)
    assert (shop.db.stock.find_one()["left"], shop.db.reservations.distinct("_id")) == (4, ["paid"])
    assert shop.app.backlog()["scheduled"] == 0


def test_a_renamed_app_takes_the_timers_over(load):
    old, neighbour = load("old-name"), load("neighbour")
    old.db.stock.insert_one({"_id": "book", "left": 5})
    old.accept("order-7", "book")
    neighbour.accept("order-8", "book")
    page = (ROOT / "docs/recovery.md").read_text(encoding="utf-8")
    (arguments,) = re.findall(r"db\.saferetry_outbox\.updateMany\((.*old-name.*)\)", page)
    old.db.saferetry_outbox.update_many(*json.loads(f"[{arguments}]"))
    drain(load("new-name").app, advance=0)
    assert old.db.reservations.distinct("_id") == ["order-7"]
    assert (old.app.backlog()["oldest"], neighbour.app.backlog()["calls"]) == (None, 1)
