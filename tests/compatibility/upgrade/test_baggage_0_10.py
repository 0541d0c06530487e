"""Release 0.10 delivers the messages and calls that this release stores with baggage."""

import sys

import pytest

from tests.compatibility.upgrade import releases
from tests.runtime.telemetry import baggage_headers, finished_spans, produce_with_baggage, receipts
from tests.support import eventually
from tests.support.broker import Process

__all__ = ["finished_spans", "receipts"]

pytestmark = pytest.mark.history

WORKER = """
import sys, saferetry.metrics
name, uri, kafka = sys.argv[1:]
saferetry.metrics.trace_messages()
app = saferetry.App(name, saferetry.MongoClient(uri))

@app.after_commit
def notify(order):
    app.client.get_default_database().effects.insert_one({"value": [order, saferetry.__file__]})

app.run(kafka)
"""


@pytest.mark.usefixtures("finished_spans")
def test_release_0_10_delivers_items_with_baggage(shop, receipts, uri, tmp_path, monkeypatch):
    monkeypatch.setattr("saferetry._outbox.service.OutboxService.start", lambda _service: None)
    app = shop.app()
    notify = app.after_commit(name="notify")(lambda order: None)

    @app.topic(shop.name)
    def on_order(message):
        app.publish(receipts, message.value())
        notify(message.value().decode())

    produce_with_baggage(shop, b"book", b"tenant=north")
    shop.consume(app)
    outbox = shop.db.saferetry_outbox
    assert ["baggage", b"tenant=north"] in outbox.find_one({"call": "notify"})["trace"]
    assert outbox.count_documents({}) == 2

    source = releases.extract("0.10", tmp_path)
    command = [sys.executable, "-c", WORKER, shop.name, uri, shop.kafka.address]
    worker = Process(command, tmp_path / "worker.log", {"PYTHONPATH": str(source)})
    worker.start()
    try:
        eventually(lambda: outbox.find_one() is None)
    finally:
        worker.kill()
    assert shop.effects == [["book", str(source / "saferetry/__init__.py")]]
    assert baggage_headers(shop.read(receipts, 1)) == [[b"tenant=north"]]
