"""A polled batch whose writes span both shards."""

import pytest
from pymongo import UpdateOne

from saferetry.testing import make_message
from tests.support.driving import done

pytestmark = pytest.mark.slow  # keeps a sharded cluster busy, or waits for it


async def test_overlapping_batches_apply_each_message_once_through_lost_commits(service, shard):
    shard("c")

    @service.once(None)
    async def write(batch):
        keys = [message.offset() for message in batch]
        increments = [UpdateOne({"k": key}, {"$inc": {"n": 1}}, upsert=True) for key in keys]
        await done(service.db.c.bulk_write(increments))

    messages = [make_message(offset=offset) for offset in range(200)]
    service.proxy.arm(command="commitTransaction", times=3)
    await service.call_concurrently(write, messages[:120], messages[60:140], messages[80:])
    assert service.stored("n") == [1] * 200
