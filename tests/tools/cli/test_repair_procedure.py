"""The recovery page's two repairs of a miscount, played with its commands and its recipe."""

import json
import re
import subprocess
import sys
import time
from collections import defaultdict
from datetime import UTC, datetime

import pytest

from tests.support.manual import BLOCK, ROOT
from tests.support.topic_reader import read_to_end
from tests.tools.cli.on_call import OnCall
from tests.tools.cli.project import project

__all__ = ["project"]

pytestmark = [pytest.mark.apache_kafka, pytest.mark.slow]

LIST = "List the messages"
REPLAY = "Replay the messages"
TIME = "2025-01-31T14:00"
CODE = "3f9a12bc"
PAGE = (ROOT / "docs/recovery.md").read_text(encoding="utf-8")
(RECIPE,) = (text for _, title, text in BLOCK.findall(PAGE) if title == "correct.py")

SERVICE = """
    from pydantic import BaseModel

    from saferetry.errors import ParkCall

    app = App("{topic}")


    class Sale(BaseModel):
        id: str


    @app.after_commit
    def notify(sale, units, *, idempotency_key=""):
        with open("calls", "a") as calls:
            print(sale, units, idempotency_key, file=calls)


    @app.timer
    def look_again(sale, units):
        app.client.get_database().looks.insert_one(dict(sale=sale, units=units))


    @app.timer
    def invoice(sale, units): ...


    @app.timer
    def audit(sale, units):
        if units > 1:
            raise ParkCall("too many units")


    @app.topic("{topic}", dead_letters="{topic}.dead", {options})
    def count(sale: Sale):
        if sale.id in {rejected}:
            raise KeyError(sale.id)
        sold = app.client.get_database().sold
        sold.update_one(dict(_id=sale.id), {{"$inc": dict(units={units})}}, upsert=True)
        app.publish("{topic}.counted", f"{{sale.id}} {units}")
        notify(sale.id, {units})
        look_again.after(0, sale.id, {units})
        audit.after(0, sale.id, {units})
        invoice.after(86_400, sale.id, {units})
"""

METER = """
    import os

    from pydantic import BaseModel

    client = MongoClient(os.environ["MONGODB_URI"])
    db = client.get_database()
    app = App("{topic}", client)


    class Usage(BaseModel):
        id: str


    @app.topic("{topic}", dead_letters="{topic}.dead", {options})
    def charge(usage: Usage):
        rate = db.plans.find_one("ada")["rate"]
        db.accounts.update_one(dict(_id="ada"), {{"$inc": dict(credits=rate * {units})}})
"""


class Service:
    """A service with releases, and the steps that each repair of it takes."""

    source = ""
    key = ""

    def __init__(self, project, monkeypatch, shop, mongod, *, has_key):
        self.shop = shop
        self.on_call = OnCall(project, monkeypatch, "", shop, mongod)
        self._project = project
        self._has_key = has_key
        self._log = defaultdict(list)

    def release(self, units, rejected=()):
        options = f'key="{self.key}", same=()' if self._has_key else ""
        names = {"topic": self.shop.name, "options": options, "rejected": list(rejected)}
        source = self.source.format(units=units, **names)
        self.on_call.names["orders.service"] = self._project.module(source)

    def send(self, *by_partition):
        for partition, events in enumerate(by_partition):
            self.shop.produce([json.dumps({"id": event}) for event in events], partition)
            self._log[partition] += events

    def work_off(self):
        shop = self.shop
        is_pending = {"call.scheduled": {"$ne": "timer:invoice"}, "parked": None}
        with self.on_call.worker(REPLAY) as worker:
            worker.wait_until(lambda: shop.stored_offsets == shop.produced)
            worker.wait_until(lambda: not shop.db.saferetry_outbox.find_one(is_pending))
            assert worker.terminate() == 0

    def miscount(self, before, window):
        """Let a good release process some sales, and then a bad one, which also rejects "x"."""
        self.release(units=1)
        self.send(*before)
        self.work_off()
        self.on_call.names[TIME] = datetime.now(UTC).isoformat()
        time.sleep(0.002)  # a message's time has whole milliseconds
        self.release(units=10, rejected="x")
        self.send(*window)
        self.work_off()
        self.release(units=1)

    def list_messages(self):
        """Make the dry run, note its code, and return each message's event by its origin."""
        if self._has_key:
            status, listed, remarks = self._project.main(*self.on_call.copy(LIST, "--json"))
            assert status == 0, remarks
            events = {each["origin"]: each["key"] for each in map(json.loads, listed.splitlines())}
        else:
            remarks = self.on_call.run(LIST, "--dry-run", without=["--forget-keys"])
            events = {
                f"{self.shop.name}/{partition}/{offset}": event
                for partition, end, target in re.findall(r"/(\d) (\d+) \d+ \d+ \d+ (\d+)", remarks)
                for offset, event in enumerate(self._log[int(partition)])
                if int(target) <= offset < int(end) and event != "x"  # which is a dead letter
            }
        assert "A replay reads today's data" in remarks
        (self.on_call.names[CODE],) = re.findall(r"--undone (\w+)", remarks)
        return events

    def rewind(self):
        words = self.on_call.copy(REPLAY, "seek")
        if not self._has_key:
            words.remove("--forget-keys")
        status, _, errors = self._project.main(*words, "--yes")
        assert status == 0, errors


class Till(Service):
    """Counts each sale as one unit, unless its release is bad."""

    source = SERVICE
    key = "sale.id"

    def undo(self, sales):
        for sale in sales:
            self.shop.db.sold.update_one({"_id": sale}, {"$inc": {"units": -10}})

    def timers(self):
        scheduled = self.on_call.copy(REPLAY, "calls", "list", "--scheduled")
        parked = self.on_call.copy(REPLAY, "calls", "list", without=["--scheduled"])
        listed = "".join(self._project.main(*words)[1] for words in (scheduled, parked))
        return [json.loads(line) for line in listed.splitlines()]

    def discard_timers(self, sales):
        ids = [each["id"] for each in self.timers() if each["args"][0] in sales]
        self.on_call.names["TIMER_ID"] = " ".join(ids)
        self.on_call.run(REPLAY, "calls", "discard")

    def assert_repaired(self, before, undone, later):
        self.work_off()
        self.on_call.run(REPLAY, "redrive")  # "x" has succeeded, and must be left out
        sold = {each["_id"]: each["units"] for each in self.shop.db.sold.find()}
        assert sold == dict.fromkeys(before + undone + later, 1)
        assert not self.shop.db.saferetry_outbox.find_one({"parked": {"$ne": None}})
        assert sorted(each["args"] for each in self.timers()) == sorted(map(list, sold.items()))

        calls = (self._project.folder / "calls").read_text().splitlines()
        published = [
            f"{message.value().decode()} {dict(message.headers())['saferetry-id'].decode()}"
            for message in read_to_end(self.shop.kafka, f"{self.shop.name}.counted")
        ]
        looks = ["{sale} {units} {_id}".format(**each) for each in self.shop.db.looks.find()]
        for lines in calls, published, looks:
            units_by_id = defaultdict(dict)
            for sale, units, identifier in map(str.split, lines):
                units_by_id[sale][identifier] = int(units)
            versions = {sale: tuple(units.values()) for sale, units in units_by_id.items()}
            assert versions == dict.fromkeys(before + later, (1,)) | dict.fromkeys(undone, (10, 1))


class Meter(Service):
    """Charges each usage at the rate of the customer's plan."""

    source = METER
    key = "usage.id"

    @property
    def credits(self):
        return self.shop.db.accounts.find_one("ada")["credits"]

    def correct(self, origins, difference):
        """Run the recipe, with a `difference_of` that knows the former rate."""
        folder = self._project.folder
        service = self.on_call.names["orders.service"]
        (folder / "correct.py").write_text(RECIPE.replace("orders.service", service))
        (folder / "history.py").write_text(f"difference_of = lambda _: ('ada', {difference})")
        lines = "".join(f"{json.dumps({'origin': origin})}\n" for origin in origins)
        subprocess.run([sys.executable, "correct.py"], input=lines, text=True, check=True)


@pytest.fixture(params=[True, False], ids=["key", "no key"])
def has_key(request):
    return request.param


def test_a_replay_counts_each_sale_once(project, monkeypatch, open_shop, mongod, has_key):
    till = Till(project, monkeypatch, open_shop(partitions=2), mongod, has_key=has_key)
    till.shop.kafka.create_topic(f"{till.shop.name}.counted")
    if has_key:
        till.miscount(before=["aba", "cb"], window=["dcxe", "afd"])
    else:
        till.miscount(before=["ab", "c"], window=["dxe", "f"])

    sales = sorted(till.list_messages().values())
    assert sales == ["d", "e", "f"]
    till.discard_timers(sales)
    till.undo(sales)
    till.rewind()
    till.send(*(["fbg", "ea"] if has_key else ["g"]))
    till.assert_repaired(before="abc", undone="def", later="xg")


@pytest.fixture
def meter(project, monkeypatch, shop, mongod, has_key):
    """A bad release has charged three usages tenfold at a rate of 2, which has since become 50."""
    meter = Meter(project, monkeypatch, shop, mongod, has_key=has_key)
    shop.db.plans.insert_one({"_id": "ada", "rate": 2})
    shop.db.accounts.insert_one({"_id": "ada", "credits": 0})
    meter.miscount(before=["a"], window=["bcd"])
    shop.db.plans.update_one({"_id": "ada"}, {"$set": {"rate": 50}})
    assert meter.credits == 2 + 3 * 20
    return meter


def test_correcting_the_difference_is_exact_after_a_plan_has_changed(meter):
    origins = list(meter.list_messages())
    meter.correct(origins[:2], difference=2 - 20)  # as if it had crashed
    meter.correct(origins, difference=2 - 20)
    meter.send("e")
    meter.work_off()
    assert meter.credits == 4 * 2 + 50


def test_a_replay_is_further_off_than_the_bug_after_a_plan_has_changed(meter):
    written = 20 * len(meter.list_messages())
    meter.shop.db.accounts.update_one({"_id": "ada"}, {"$inc": {"credits": -written}})
    meter.rewind()
    meter.work_off()
    assert meter.credits == 2 + 3 * 50
