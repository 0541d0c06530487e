"""The manual's recipes for a retry topic and for larger batches from a slow topic."""

import math
import os
import re
import shlex
import sys
import time
from collections import Counter
from types import SimpleNamespace

import pytest

from saferetry._worker.kafka.config import settings_from_environment
from tests.support import eventually
from tests.support.manual import ROOT
from tests.tools.cli.shop_commands import cli, text_of

__all__ = ["cli"]

FAILURES_PAGE = (ROOT / "docs/dead-letters.md").read_text(encoding="utf-8")
CONSUMER_PAGE = (ROOT / "docs/kafka.md").read_text(encoding="utf-8")
RETRY_TOPIC = """
from carrier import CarrierBusy, quote

from saferetry import App, MongoClient

client = MongoClient("mongodb://localhost:27017/shop?replicaSet=rs0&socketTimeoutMS=10000")
app = App("shipping", client)


@app.once(key="order")
def ship(order):
    client.get_default_database().parcels.insert_one({"order": order, "price": quote(order)})


@app.topic("orders", dead_letters="orders.retry", max_consecutive_failures=None)
def on_order(message):
    if message.value() is not None:  # not a tombstone
        ship(message.key().decode())


@app.topic("orders.retry", retry_on=CarrierBusy, max_attempts=2, dead_letters="orders.dead")
def on_retry(message):
    if message.value() is not None:
        ship(message.key().decode())
"""


class Carrier:
    """Is busy for as many calls as `busy` gives for an order."""

    def __init__(self):
        self.busy = Counter()
        self.calls = Counter()

    def quote(self, order):
        self.calls[order] += 1
        if self.calls[order] <= self.busy[order]:
            raise BlockingIOError
        return 5


def renamed(text, shop):
    return re.sub(r"\b(orders|shipping)\b", shop.name, text)


@pytest.fixture
def carrier(monkeypatch):
    carrier = Carrier()
    module = SimpleNamespace(CarrierBusy=BlockingIOError, quote=carrier.quote)
    monkeypatch.setitem(sys.modules, "carrier", module)
    return carrier


@pytest.fixture
def app(shop, mongod, carrier):
    uri = mongod.uri.replace("/?", f"/{shop.db.name}?")
    source = re.sub(r'mongodb://[^"]+', uri, renamed(RETRY_TOPIC, shop))
    shop.kafka.create_topic(f"{shop.name}.retry")
    namespace = {"__name__": "retry_topic"}
    exec(source, namespace)
    with namespace["client"]:
        yield namespace["app"]


def run_documented(cli, app, shop, action, answer=""):
    command = rf"^saferetry dead-letters {action} shipping:app (.*)"
    (options,) = re.findall(command, FAILURES_PAGE, re.MULTILINE)
    words = shlex.split(renamed(options, shop))
    return text_of(cli(app, f"dead-letters {action}", *words, answer=answer))


def test_retry_topic_applies_each_message_once(shop, app, carrier, cli):
    def shipped():
        return [parcel["order"] for parcel in shop.db.parcels.find()]

    def offset_of(topic):
        stored = shop.db.saferetry_progress.find_one({"_id.topic": topic, "_id.partition": 0})
        return stored and stored["next"]

    retry_topic = f"{shop.name}.retry"
    carrier.busy.update(retried=1, late=math.inf)
    for order in (b"retried", b"late", b"prompt"):
        shop.kafka.produce(shop.name, b"", key=order)
    with shop.running(app):
        eventually(lambda: offset_of(shop.name) == 3 and len(shop.all_dead_letters()) == 1)
    assert sorted(shipped()) == ["prompt", "retried"]

    # Both topics now have waiting letters, and only those of the retry topic may be redriven.
    carrier.busy.clear()
    status = text_of(cli(app, "status"))
    assert re.findall(r"dead-letters discard \S+ --origin (\S+)", status) == [shop.name]
    assert "apply them twice" in text_of(cli(app, "dead-letters redrive", "--dry-run"))
    assert status.count("Only if it does not retry them") == 1
    discard = run_documented(cli, app, shop, "discard")
    assert "2 discarded" in discard
    assert "never go out" not in discard
    redrive = run_documented(cli, app, shop, "redrive", answer="y")
    assert "1 redriven" in redrive
    assert "twice" not in redrive

    # A letter that arrives twice takes effect once.
    for _ in range(2):
        shop.kafka.produce(retry_topic, b"", key=b"repeated")
    with shop.running(app):
        eventually(lambda: offset_of(retry_topic) == 4)
    assert sorted(shipped()) == ["late", "prompt", "repeated", "retried"]
    assert "waiting" not in cli(app, "dead-letters list").stdout


@pytest.mark.apache_kafka
def test_fetch_min_bytes_gathers_a_trickle_into_large_batches(shop, monkeypatch):
    for name, value in re.findall(r"^export (\w+_FETCH_\w+)=(\d+)$", CONSUMER_PAGE, re.MULTILINE):
        monkeypatch.setenv(name, value)
    settings = settings_from_environment(os.environ)
    size = int(settings["fetch.min.bytes"])
    assert "fetch.wait.max.ms" in settings
    settings["fetch.wait.max.ms"] = 20_000  # so that only the size ends the wait
    app = shop.app()
    batches = []

    @app.topic(shop.name, batch=True)
    def collect(messages):
        batches.append(len(messages))

    shop.produce(["x" * size])
    with shop.running(app, **settings):
        eventually(lambda: shop.stored_offsets == shop.produced)
        for _ in range(20):
            shop.produce(["x"])
            time.sleep(0.05)
        assert batches == [1]
        shop.produce(["x" * size])
        eventually(lambda: shop.stored_offsets == shop.produced)
    assert len(batches) <= 4
