"""The manual's timers, and its step for renaming their app, as they are printed."""

import datetime as dt
import json
import re
import subprocess
import sys
from types import ModuleType

import pytest

from saferetry import MongoClient
from saferetry._base import clock
from saferetry.testing import drain
from tests.support.manual import BLOCK, ROOT

PAGE = (ROOT / "docs/timers.md").read_text(encoding="utf-8")
SOURCES = {name: text for _, name, text in BLOCK.findall(PAGE)}
DAY = dt.timedelta(days=1)


@pytest.fixture
def load(mongod, database_name, monkeypatch):
    """Return a function that runs a module of the page, for an app with some name."""

    def load_as(name, module="reservations"):
        source = re.sub(r"(?m)^client = .*$", "", SOURCES[f"{module}.py"])
        source = source.replace('App("shop", client)', f"App({name!r}, client)")
        loaded = ModuleType(module)
        loaded.client = client
        monkeypatch.setitem(sys.modules, module, loaded)
        exec(source.replace("client.shop", f"client.{database_name}"), vars(loaded))
        return loaded

    with MongoClient(f"mongodb://127.0.0.1:{mongod.port}/{database_name}") as client:
        yield load_as


def test_an_order_waits_for_its_stock_and_only_an_unpaid_reservation_expires(load):
    shop = load("shop")
    for order in ("paid", "unpaid", "unpaid"):
        shop.accept(order, "book")
    drain(shop.app, advance=90)
    shop.db.stock.insert_one({"_id": "book", "left": 5})
    drain(shop.app, advance=30)
    assert shop.db.stock.find_one()["left"] == 3
    assert shop.pay("paid")
    drain(shop.app, advance=900)
    assert not shop.pay("unpaid")
    assert (shop.db.stock.find_one()["left"], shop.db.reservations.distinct("_id")) == (4, ["paid"])
    assert shop.app.backlog()["scheduled"] == 0


def test_a_subscription_renews_at_nine_in_berlin_on_the_last_day_of_each_month(load, monkeypatch):
    db, renewals = load("shop").db, load("shop", "renewals")
    monkeypatch.setattr(clock, "since_epoch", dt.datetime(2060, 1, 1, tzinfo=dt.UTC).timestamp)
    renewals.start_or_move("event-1", "s-7", dt.date(2060, 1, 10))
    renewals.start_or_move("event-2", "s-7", dt.date(2060, 1, 31))
    assert db.saferetry_outbox.find_one()["due"].hour == 8
    drain(renewals.app, advance=180 * DAY)
    assert db.saferetry_outbox.find_one()["due"].hour == 7
    drain(renewals.app, advance=186 * DAY)
    days = [int(each["day"][-2:]) for each in db.invoices.find()]
    assert days == [31, 29, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31]


def test_the_test_of_a_year_passes(tmp_path, mongod):
    for name, source in SOURCES.items():
        program = source.replace("localhost:27017", f"127.0.0.1:{mongod.port}")
        (tmp_path / name).write_text(program, encoding="utf-8")
    script = "import test_renewals; test_renewals.test_a_year_with_a_pause()"
    subprocess.run([sys.executable, "-c", script], cwd=tmp_path, check=True)


def test_a_former_timer_hands_over_only_what_is_still_wanted(load):
    db, renewals = load("shop").db, load("shop", "renewals")
    bill = load("shop", "former_renewals").bill
    day = dt.datetime.now(dt.UTC).date() - DAY

    @renewals.app.once(key="event_id")
    def start_as_before(event_id, subscription, delay):
        db.plans.replace_one({"_id": subscription}, {"renews": str(day)}, upsert=True)
        bill.after(delay, subscription, day, day.day)

    old = [("kept", 1), ("twice", 1), ("twice", 1), ("twice", 9), ("paused", 1), ("moved", 1)]
    for number, arguments in enumerate(old):
        start_as_before(number, *arguments)
    renewals.pause("event-1", "paused")
    renewals.start_or_move("event-2", "moved", day + 20 * DAY)
    drain(renewals.app, advance=DAY)
    assert sorted(each["subscription"] for each in db.invoices.find()) == ["kept", "twice"]
    assert renewals.app.backlog()["scheduled"] == 3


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
