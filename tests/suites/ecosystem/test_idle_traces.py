"""OpenTelemetry's PyMongo instrumentation records a worker's work, but not its polling."""

from functools import partial

from saferetry import AsyncMongoClient, MongoClient
from tests.suites.ecosystem.tracing import spans, traced_commands
from tests.support import eventually
from tests.support.commands import CommandLog
from tests.support.driving import Api, done
from tests.support.gauges import gauge
from tests.support.kafka_fixtures import shop
from tests.worker.consumer.waiting import both_apis

__all__ = ["gauge", "shop", "spans"]


@both_apis
def test_a_worker_starts_no_traces_once_its_work_is_done(shop, spans, gauge, monkeypatch, api_name):
    monkeypatch.setattr("saferetry._worker.consumer.processing.partition._IDLE_CHECK_INTERVAL", 0.1)
    monkeypatch.setattr("saferetry._worker.consumer.offsets.presence._INTERVAL", 0.1)
    api, log = Api(api_name), CommandLog()
    client = AsyncMongoClient if api.is_async else MongoClient
    app = shop.app(client=partial(client, event_listeners=[log]))
    db = app.client[shop.db.name]
    receipts = f"{shop.name}.receipts"
    shop.kafka.create_topic(receipts)

    async def send_email():
        await done(db.emails.insert_one({}))

    notify = app.after_commit(api.function(send_email))

    async def on_order(message):
        await done(db.orders.insert_one({}))
        app.publish(receipts, message.value())
        await done(notify())

    def wait_for_an_idle_check():
        """A check of the stored offset restarts the partition's clock."""
        ages = [0.0]

        def has_restarted():
            ages.append(app.partitions()[0].seconds_since_progress)
            return ages[-1] < ages[-2]

        eventually(has_restarted)

    app.topic(shop.name)(api.function(on_order))
    shop.produce(["book"])
    with shop.running(app):
        eventually(lambda: shop.db.emails.find_one() and not shop.db.saferetry_outbox.find_one())
        eventually(lambda: app.partitions()[0].seconds_in_flight is None)
        work = spans.get_finished_spans()
        spans.clear()
        log.clear()
        wait_for_an_idle_check()
        eventually(lambda: log.sends("findAndModify") > 10)
        assert traced_commands(spans) == []
    assert {"orders", "emails"} <= {span.attributes.get("db.mongodb.collection") for span in work}
