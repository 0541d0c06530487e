"""The recovery page's repair of a miscount, played with its commands."""

import json
import re
import time
from collections import defaultdict
from datetime import UTC, datetime

import pytest

from tests.cli.on_call import OnCall
from tests.cli.project import project
from tests.support.topic_reader import read_to_end

__all__ = ["project"]

pytestmark = [pytest.mark.apache_kafka, pytest.mark.slow]

HEADING = "A release has processed messages wrongly"
TIME = "2025-01-31T14:00"

SERVICE = """
    from pydantic import BaseModel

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


    @app.topic("{topic}", dead_letters="{topic}.dead", {options})
    def count(sale: Sale):
        if sale.id in {rejected}:
            raise KeyError(sale.id)
        sold = app.client.get_database().sold
        sold.update_one(dict(_id=sale.id), {{"$inc": dict(units={units})}}, upsert=True)
        app.publish("{topic}.counted", f"{{sale.id}} {units}")
        notify(sale.id, {units})
        look_again.after(0, sale.id, {units})
"""


class Till:
    """A service that counts each sale as one unit, unless its release is bad."""

    def __init__(self, project, monkeypatch, shop, mongod, options):
        self.shop = shop
        self.on_call = OnCall(project, monkeypatch, "", shop, mongod)
        self._project = project
        self._options = options
        shop.kafka.create_topic(f"{shop.name}.counted")

    def release(self, units, rejected=()):
        names = {"topic": self.shop.name, "options": self._options, "rejected": list(rejected)}
        source = SERVICE.format(units=units, **names)
        self.on_call.names["orders.service"] = self._project.module(source)

    def send(self, *by_partition):
        for partition, sales in enumerate(by_partition):
            self.shop.produce([json.dumps({"id": sale}) for sale in sales], partition)

    def work_off(self):
        shop = self.shop
        with self.on_call.worker(HEADING) as worker:
            worker.wait_until(lambda: shop.stored_offsets == shop.produced)
            worker.wait_until(lambda: not shop.db.saferetry_outbox.find_one())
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

    def undo(self, sales):
        for sale in sales:
            self.shop.db.sold.update_one({"_id": sale}, {"$inc": {"units": -10}})

    def assert_repaired(self, before, undone, later):
        self.work_off()
        self.on_call.run(HEADING, "redrive")  # "x" has succeeded, and must be left out
        sold = {each["_id"]: each["units"] for each in self.shop.db.sold.find()}
        assert sold == dict.fromkeys(before + undone + later, 1)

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


def test_a_topic_with_a_key(project, monkeypatch, open_shop, mongod):
    till = Till(project, monkeypatch, open_shop(partitions=2), mongod, 'key="sale.id", same=()')
    till.miscount(before=["aba", "cb"], window=["dcxe", "afd"])

    status, listed, remarks = project.main(*till.on_call.copy(HEADING, "--json"))
    assert status == 0
    assert "Keys to forget: 3." in remarks
    till.undo(json.loads(line)["key"] for line in listed.splitlines())
    till.on_call.run(HEADING, "--forget-keys", without=["--dry-run"])
    till.send("fbg", "ea")
    till.assert_repaired(before="abc", undone="def", later="xg")


def test_a_topic_without_a_key(project, monkeypatch, open_shop, mongod):
    till = Till(project, monkeypatch, open_shop(partitions=2), mongod, "")
    till.miscount(before=["ab", "c"], window=["dxe", "f"])

    plan = till.on_call.run(HEADING, "--dry-run", without=["--forget-keys"])
    assert "and 0 skipped" in plan
    ranges = re.findall(r"/(\d) (\d+) \d+ \d+ \d+ (\d+)", plan)
    log = {"0": "abdxe", "1": "cf"}
    window = "".join(log[number][int(target) : int(offset)] for number, offset, target in ranges)
    till.undo(window.replace("x", ""))
    till.on_call.run(HEADING, "seek", without=["--dry-run", "--forget-keys"])
    till.send("g")
    till.assert_repaired(before="abc", undone="def", later="xg")
