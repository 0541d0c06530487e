"""What the services of 0.6 add to the stages of earlier releases; see `harness.stages`."""

from confluent_kafka import Producer

from tests.compatibility import consumer_0_6, handlers_0_6, processes
from tests.compatibility.consumer_0_2 import run_until

CALLS = handlers_0_6.CALLS
create_topics = consumer_0_6.create_topics


def connect(client):
    handlers_0_6.app.client = consumer_0_6.app.client = consumer_0_6.neighbour.client = client


def leave_work(database, broker, uri):
    """Leave a crashed worker's presence, two held messages, and an unsent one behind them."""
    settings = {"bootstrap.servers": broker.address, "transactional.id": "foreign", "transaction.timeout.ms": 300_000, "log_level": 0}
    with Producer(settings) as producer:
        producer.init_transactions(60)
        producer.begin_transaction()
        producer.produce(consumer_0_6.SHIPPED, b"foreign")
        assert producer.flush(60) == 0
        processes.call("consumer_0_6:work_and_crash", uri, broker.address)
        producer.abort_transaction(60)
    consumer_0_6.ship("c")


def commands(uri, kafka):
    return {
        "status with held messages": ("status", consumer_0_6.REFERENCE),
        "records show of declined messages": ("records", "show", f"{handlers_0_6.__name__}:app", "pack_if_paid", "order-1", "order-2"),
    }


def finish_work(database, broker):
    consumer_0_6.app.retry_parked()
    run_until(consumer_0_6.app, broker, lambda: not database.saferetry_outbox.find_one({"app": consumer_0_6.app.name}))


def assert_finished(database, read):
    assert [message.value() for message in read(consumer_0_6.SHIPPED)] == [b"a", b"b", b"c"]
