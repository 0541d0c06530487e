"""An order that waits for its stock is filled once, through kills and a failover."""

import json
import signal
import sys

import pytest
from pymongo import MongoClient

from tests.support import eventually, random_name
from tests.support.process import Process
from tests.support.replica_set import ReplicaSet
from tests.support.shop import consumer_settings

pytestmark = [pytest.mark.server, pytest.mark.slow, pytest.mark.timeout(400)]

TIMEOUT = 90

# Its last argument makes it die at the commit of the timer that has filled an order: when that is
# `started`, the timer's document is locked, and when it has `succeeded`, no one has heard of it.
WORKER = """
import json, signal, sys, threading
from pymongo.monitoring import CommandListener
from saferetry import App, MongoClient

name, uri, kafka, fatal = sys.argv[1:]
this_thread = threading.local()

class Killer(CommandListener):
    def strike(self, event, moment):
        has_filled = getattr(this_thread, "has_filled", False)
        if has_filled and event.command_name == "commitTransaction" and moment == fatal:
            signal.raise_signal(signal.SIGKILL)

    def started(self, event):
        self.strike(event, "started")

    def succeeded(self, event):
        self.strike(event, "succeeded")

    def failed(self, event):
        pass

client = MongoClient(uri, socketTimeoutMS=5_000, event_listeners=[Killer()])
app, db = App(name, client, database=name), client[name]

def fill(sku):
    if db.stock.find_one_and_update({"_id": sku, "left": {"$gt": 0}}, {"$inc": {"left": -1}}):
        return db.filled.insert_one({"sku": sku})
    look_again.after(0.2, sku)

@app.timer(lease=3)
def look_again(sku: str):
    db.looks.insert_one({})
    this_thread.has_filled = bool(fill(sku))

@app.topic(name)
def on_order(sku: str):
    fill(sku)

app.run(json.loads(kafka))
"""


def test_an_order_waits_for_its_stock_without_holding_up_its_partition(kafka, tmp_path):
    name = random_name("orders")
    kafka.create_topic(name)
    workers = []

    def start_worker(dies_when):
        settings = json.dumps(consumer_settings(kafka, {}))
        command = [sys.executable, "-c", WORKER, name, servers.uri, settings, dies_when]
        workers.append(Process(command, tmp_path / "worker.log"))
        workers[-1].start()

    def wait_for_death():
        eventually(lambda: workers[-1].exit_status is not None, TIMEOUT)
        assert workers[-1].exit_status == -signal.SIGKILL, workers[-1].log_tail()

    def filled():
        return sorted(each["sku"] for each in db.filled.find())

    def order_a_pen_and_wait():
        expected, looks = [*filled(), "pen"], db.looks.count_documents({})
        kafka.produce(name, b"pen")
        eventually(lambda: filled() == expected, TIMEOUT)
        return looks

    with ReplicaSet(proxied=False) as servers, MongoClient(servers.uri, w="majority") as client:
        db = client[name]
        db.stock.insert_one({"_id": "pen", "left": 10})
        try:
            start_worker("started")
            kafka.produce(name, b"book")
            order_a_pen_and_wait()
            eventually(lambda: db.looks.count_documents({}) > 1, TIMEOUT)

            servers.primary(whole=True).kill()
            servers.primary()
            looks = order_a_pen_and_wait()
            eventually(lambda: db.looks.count_documents({}) > looks, TIMEOUT)

            db.stock.insert_one({"_id": "book", "left": 10})
            wait_for_death()
            assert filled() == ["pen", "pen"]
            start_worker("succeeded")
            wait_for_death()
            start_worker("never")
            order_a_pen_and_wait()
        finally:
            for worker in workers:
                worker.kill()
        assert db.saferetry_outbox.count_documents({}) == 0
        assert filled() == ["book", "pen", "pen", "pen"]
        assert {each["_id"]: each["left"] for each in db.stock.find()} == {"book": 9, "pen": 7}
