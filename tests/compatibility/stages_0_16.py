"""What the services of 0.16 add to the stages of earlier releases; see `harness.stages`."""

from tests.compatibility import handlers_0_16, stages_0_7

CALLS = handlers_0_16.CALLS


def connect(client):
    handlers_0_16.app.client = client


def leave_work(database, broker, uri):
    """Leave an after-commit call whose arguments have losses."""
    handlers_0_16.confirm("booking-1")


def finish_work(database, broker):
    stages_0_7.empty_outbox(handlers_0_16.app, database, broker)
