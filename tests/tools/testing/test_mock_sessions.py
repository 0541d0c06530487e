"""The application's own sessions behave in memory as they do on a server."""

from contextlib import suppress

import pytest
from pymongo.errors import InvalidOperation

from saferetry.errors import TransactionUsageError
from tests.support.driving import done
from tests.support.sessions import entered, own_transaction


@pytest.mark.parametrize("kind", ["in_memory", pytest.param("on_server", marks=pytest.mark.server)])
async def test_inner_abort_rolls_back_its_part(api, kind, request):
    shop = request.getfixturevalue(kind)

    async def keep(session):
        await done(shop.db.c.insert_one({"_id": "kept"}, session=session))

    @shop.once()
    async def handle(key):
        with suppress(LookupError):
            async with own_transaction(shop.client) as session:
                await done(shop.db.c.insert_one({"_id": "undone"}, session=session))
                await done(shop.db.c.insert_one({"_id": "audit"}))
                async with entered(session.bind(end_session=False)):
                    await done(shop.db.c.insert_one({"_id": "bound"}))
                raise LookupError
        async with entered(shop.client.start_session()) as session:
            await done(session.with_transaction(api.function(keep)))
        if key == "fails":
            raise LookupError
        return await done(shop.db.c.estimated_document_count())

    with pytest.raises(LookupError):
        await done(handle("fails"))
    assert [await done(handle("k")) for _ in range(2)] == [2, 2]
    assert sorted(await done(shop.db.c.distinct("_id"))) == ["audit", "kept"]


async def test_inner_abort_does_not_silently_erase_a_later_write(in_memory):
    collection = in_memory.db.c
    await done(collection.insert_one({"n": 0}))

    @in_memory.once()
    async def handle(key):
        async with own_transaction(in_memory.client) as session:
            await done(collection.update_one({}, {"$inc": {"n": 1}}, session=session))
            await done(collection.update_one({}, {"$inc": {"n": 10}}))
            await done(session.abort_transaction())

    with pytest.raises(InvalidOperation, match="Pass the session"):
        await done(handle("k"))
    assert await done(collection.distinct("n")) == [0]


async def test_transaction_outside_a_handler_is_refused(in_memory):
    async def insert(key):
        await done(in_memory.db.c.insert_one({}, session=session))

    async with own_transaction(in_memory.client) as session:
        with pytest.raises(NotImplementedError, match="only inside a handler"):
            await insert("k")
        with pytest.raises(TransactionUsageError, match="before the call"):
            await done(in_memory.once()(insert)("k"))
