"""A batch that has undone a failing message, across a failover that rolls data back."""

from collections import Counter

import pytest

from saferetry.testing import feed_async
from tests.suites.rollback.site import LAGGING
from tests.support.driving import done
from tests.support.handlers import HandlerError
from tests.support.service import whole_batches

__all__ = ["whole_batches"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("whole_batches")]

CANCELLED = -1


class Sales:
    """Counts each message in an order of its own, which lags, unless that order is cancelled."""

    def __init__(self, site):
        self.site = site
        self.app = site.app(readConcernLevel="majority")
        self.runs = Counter()
        orders = self.app.client[site.name].orders
        site.db.orders.insert_many({"_id": LAGGING + offset, "n": 0} for offset in range(4))

        @self.app.topic("sales", max_batch_size=10, dead_letters="dead")
        @site.api.function
        async def sell(message):
            self.runs[message.offset()] += 1
            query = {"_id": LAGGING + message.offset()}
            before = await done(orders.find_one_and_update(query, {"$inc": {"n": 1}}))
            if before["n"] == CANCELLED:
                raise HandlerError

    def cancel(self, offset):
        self.site.db.orders.update_one({"_id": LAGGING + offset}, {"$set": {"n": CANCELLED}})

    async def start_to_lag(self):
        await self.site.prepare(self.app)
        await feed_async(self.app, "sales", b"")
        self.site.servers.lag()

    async def failed_across_rollback(self):
        """Roll back the commit of the batch that has undone the message at offset 2."""
        with self.site.rollback_when(lambda: self.runs[2] and self.site.is_awaiting_majority()):
            letters = await feed_async(self.app, "sales", b"", b"", b"")
        return [letter.message.offset() for letter in letters]

    @property
    def counts(self):
        return [count for _, count in sorted(self.site.values().items())]


async def test_message_is_not_blamed_for_a_document_that_a_failover_removes(site):
    sales = Sales(site)
    await sales.start_to_lag()
    sales.cancel(2)
    assert await sales.failed_across_rollback() == []
    assert sales.counts == [1, 1, 1, 1]


async def test_failover_during_the_commit_keeps_the_message_undone(site):
    sales = Sales(site)
    sales.cancel(2)
    await sales.start_to_lag()
    site.db.orders.update_one({"_id": LAGGING}, {"$set": {"note": "is rolled back"}})
    assert await sales.failed_across_rollback() == [2]
    assert sales.counts == [1, 1, CANCELLED, 1]
    assert sales.runs[2] == 2
