"""What the services of 0.7 add to the stages of earlier releases; see `harness.stages`."""

import datetime as dt
from concurrent.futures import ThreadPoolExecutor

from confluent_kafka import OFFSET_END, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from tests.compatibility import processes
from tests.compatibility.consumer_0_2 import run_until
from tests.compatibility.outbox_0_7 import APPS

NAMES = [app.name for app in APPS.values()]


def create_topics(broker):
    for topic in NAMES:
        broker.create_topic(topic)


def connect(client):
    for app in APPS.values():
        app.client = client


def leave_work(database, broker, uri):
    """Leave a batch that was given up, and an interrupted release of held messages that Kafka has lost."""
    kafka = {"bootstrap.servers": broker.address, "log_level": 0}
    with Producer({**kafka, "transactional.id": "stranger", "transaction.timeout.ms": 300_000}) as producer:
        producer.init_transactions(60)
        producer.begin_transaction()
        for topic in NAMES:
            producer.produce(topic, b"foreign")
        assert producer.flush(60) == 0
        _run_relays("publish_and_crash", database, broker, uri)
        producer.abort_transaction(60)
    admin = AdminClient(kafka)
    for deletion in admin.delete_records([TopicPartition(topic, 0, OFFSET_END) for topic in NAMES]).values():
        deletion.result()
    _run_relays("take_over_and_crash", database, broker, uri)


def finish_work(database, broker):
    for app in APPS.values():
        empty_outbox(app, database, broker)


def assert_finished(database, read):
    for topic in NAMES:
        assert [message.value() for message in read(topic)] == [b"a", b"b", b"c"]


def empty_outbox(app, database, broker):
    run_until(app, broker, lambda: not database.saferetry_outbox.find_one({"app": app.name}))


def _run_relays(function, database, broker, uri):
    """Run each app's relay until it crashes, and spare its successor the wait for the lease."""
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda field: processes.call(f"outbox_0_7:{function}", field, uri, broker.address), APPS))
    expired = dt.datetime.now(dt.UTC) - dt.timedelta(hours=1)
    database.saferetry_relay.update_many({"_id": {"$in": NAMES}}, {"$set": {"until": expired}})
