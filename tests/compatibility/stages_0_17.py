"""What the services of 0.17 add to the stages of earlier releases; see `harness.stages`."""

from tests.compatibility import command_line, consumer_0_17, handlers_0_17, stages_0_4
from tests.compatibility.consumer_0_2 import run_until

CALLS = handlers_0_17.CALLS
DEAD_LETTERS = consumer_0_17.DEAD_LETTERS
create_topics = consumer_0_17.create_topics


def connect(client):
    handlers_0_17.app.client = consumer_0_17.app.client = client


def leave_work(database, broker, uri):
    """Leave the records of a topic's keys, two corrected letters, and a seek back to the second of them."""
    handlers_0_17.send_payments(sent_at=1)
    consume_fees(database, broker)
    for offset, value in consumer_0_17.CORRECTIONS.items():
        assert consumer_0_17.correct(broker, offset, value) == 0
    database.fees.delete_one({"offset": 2})
    command_line.run("seek", consumer_0_17.REFERENCE, consumer_0_17.TOPIC, "--from", "2", "--kafka", broker.address, "--yes")


def commands(uri, kafka):
    return {"dead-letters list with corrections": ("dead-letters", "list", consumer_0_17.REFERENCE, "--kafka", kafka)}


def finish_work(database, broker):
    """Send duplicates, which are no identical copies, so that the hashes of `same=` must match. Repeat both corrections."""
    handlers_0_17.send_payments(sent_at=2)
    consume_fees(database, broker)
    for offset, value in consumer_0_17.CORRECTIONS.items():
        assert consumer_0_17.correct(broker, offset, value) == 0


def assert_finished(database, read):
    assert database.payments.count_documents({}) == 3
    assert sorted(fee["cents"] for fee in database.fees.find()) == [10, 20, 30]


def consume_fees(database, broker):
    run_until(consumer_0_17.app, broker, lambda: stages_0_4._has_reached(database, consumer_0_17.TOPIC, 3))
