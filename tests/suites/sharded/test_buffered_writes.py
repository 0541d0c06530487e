"""`buffer_writes` on a sharded cluster."""

import pytest

from saferetry.testing import feed_async
from tests.suites.equivalence.handlers import compare_runs, seeds
from tests.support.service import sync_only, whole_batches

__all__ = ["whole_batches"]

pytestmark = [
    pytest.mark.usefixtures("whole_batches"),
    pytest.mark.slow,  # keeps a sharded cluster busy, or waits for it
]


@pytest.mark.parametrize("seed", seeds(1))
async def test_buffering_changes_neither_the_data_nor_the_outbox(service, shard, seed):
    await compare_runs(service, seed, shard)


@sync_only
async def test_updates_may_move_documents_to_another_shard(service, shard):
    shard()
    service.plain_db.c.insert_many([{"k": 0}, {"k": 1}])

    @service.app.topic("moves", buffer_writes=True)
    def move(message):
        service.db.c.update_one({"k": message.offset()}, {"$inc": {"k": 200}})

    await feed_async(service.app, "moves", b"", b"")
    assert service.stored("k") == [200, 201]
