"""What the services of 0.17 add to the stages of earlier releases; see `harness.stages`."""

from tests.compatibility import handlers_0_17

CALLS = handlers_0_17.CALLS


def connect(client):
    handlers_0_17.app.client = client


def leave_work(database, broker, uri):
    """Leave the records of a topic's keys."""
    handlers_0_17.send_payments(sent_at=1)


def finish_work(database, broker):
    """Send duplicates, which are no identical copies, so that the hashes of `same=` must match."""
    handlers_0_17.send_payments(sent_at=2)


def assert_finished(database, read):
    assert database.payments.count_documents({}) == 3
