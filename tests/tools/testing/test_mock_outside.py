"""`outside_transaction` on the in-memory clients."""

import pytest

from saferetry import App, outside_transaction
from saferetry.errors import TransactionUsageError
from saferetry.testing import AsyncMockClient, MockClient, deliver_twice
from tests.support.driving import api, done

__all__ = ["api"]


@pytest.fixture
def app(api):
    return App("shop", AsyncMockClient() if api.is_async else MockClient())


async def contents(collection):
    return await done(collection.find().to_list())


async def test_the_block_sees_only_committed_data_and_survives_a_rollback(api, app):
    c = app.client.shop.c
    await done(c.insert_many([{"_id": 1, "n": 0}, {"_id": 2}]))

    @app.once(key="key")
    @api.function
    async def handle(key):
        for _ in range(2):
            await done(c.update_one({"_id": 1}, {"$inc": {"n": 1}}))
        await done(c.delete_one({"_id": 2}))
        await done(c.insert_one({"_id": 3}))
        with outside_transaction():
            assert await contents(c) == [{"_id": 1, "n": 0}, {"_id": 2}]
            assert await done(c.count_documents({"n": 0})) == 1
            await done(c.insert_one({"_id": 4}))
        assert await done(c.find_one({"_id": 1})) == {"_id": 1, "n": 2}
        assert sorted(await done(c.distinct("_id"))) == [1, 3, 4]
        raise LookupError

    with pytest.raises(LookupError):
        await done(handle("k"))
    assert sorted(await done(c.distinct("_id"))) == [1, 2, 4]
    assert await done(c.find_one({"_id": 1})) == {"_id": 1, "n": 0}


async def test_deliver_twice_accepts_writes_and_decorated_calls_in_the_block(api, app):
    db = app.client.shop

    @app.once(key="key")
    @api.function
    async def notify(key):
        await done(db.notices.insert_one({}))

    @app.once(key="key")
    @api.function
    async def handle(key):
        await done(db.orders.insert_one({}))
        with outside_transaction():
            await done(db.audit.insert_one({}))
            await done(notify(key))

    await done(deliver_twice(handle, "k"))
    assert [len(await contents(db[name])) for name in ("orders", "audit", "notices")] == [1, 2, 1]


async def test_a_write_to_a_document_of_the_handler_fails_the_call(api, app):
    c = app.client.shop.c
    await done(c.insert_one({"_id": 1, "n": 0}))

    @app.once(key="key")
    @api.function
    async def handle(key):
        await done(c.update_one({}, {"$inc": {"n": 1}}))
        with outside_transaction():
            await done(c.update_one({}, {"$inc": {"n": 1}}))

    with pytest.raises(TransactionUsageError, match="handler's lock"):
        await done(handle("k"))
    assert await contents(c) == [{"_id": 1, "n": 1}]  # only the handler's write is undone
