"""A redrive reports a message as done, or as failed, only on the basis of durable data."""

from contextlib import closing

import pytest

from saferetry._worker.consumer.admin.redrive import LetterFilter
from tests.suites.rollback.site import LAGGING, on_replica_set
from tests.support.handlers import HandlerError
from tests.support.service import sync_only
from tests.support.shop import Shop
from tests.worker.consumer.dead_letters import open_queue

pytestmark = pytest.mark.slow  # starts a replica set of three, or restarts a server


@on_replica_set
@sync_only
@pytest.mark.parametrize("ending", ["returns", "raises"])
@pytest.mark.parametrize("batch_size", [1, 2])
def test_redrive_does_not_decline_for_what_is_rolled_back(site, kafka, ending, batch_size):
    shop = Shop(kafka, site.servers.uri, site.db.client, site.name)
    kafka.create_topic(shop.name)
    kafka.create_topic(shop.dead)
    app = shop.app()
    orders = app.client[site.name].orders
    declined = []
    is_fixed = False
    # A redrive's first batch has one message, so the order ends the second.
    values = ["order"] if batch_size == 1 else ["other", "other", "order"]

    def cancel_without_majority():
        site.servers.lag()
        site.db.orders.insert_one({"_id": LAGGING, "n": "cancelled"})

    @app.topic(shop.name, dead_letters=shop.dead, max_batch_size=batch_size)
    def ship(message):
        if not is_fixed:
            raise HandlerError
        if message.value() != b"order":
            return
        if not declined:
            site.aside(cancel_without_majority)
        if orders.find_one(LAGGING):
            declined.append(message)
            if ending == "raises":
                raise HandlerError
        else:
            orders.insert_one({"_id": LAGGING, "n": "shipped"})

    with closing(shop):
        shop.produce(values)
        shop.consume(app)
        assert len(shop.dead_letters(len(values))) == len(values)
        is_fixed = True
        queue = open_queue(shop, app)
        entries = list(queue.scan(LetterFilter()))
        with site.rollback_when(lambda: declined):
            assert list(queue.redrive(entries)) == len(values) * [True]
    assert site.values() == {LAGGING: "shipped"}
