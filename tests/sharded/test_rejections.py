"""Through mongos, a handler sees a write error only once its cause is durable."""

from contextlib import suppress

from pymongo.errors import DuplicateKeyError

from tests.support.driving import done


async def test_insert_succeeds_if_its_duplicate_vanishes_before_it_is_durable(service, shard):
    shard("c")
    service.plain_db.c.insert_one({"_id": 1, "k": 200, "by": "other"})

    @service.once()
    async def handle(key):
        with suppress(DuplicateKeyError):
            await service.insert(1, k=200, by="handler")

    def roll_back():
        service.plain_db.c.delete_one({"_id": 1})

    service.proxy.arm(b"linearizable", mode="delay", on_hit=roll_back)
    await done(handle("k"))
    assert service.stored("by") == ["handler"]
