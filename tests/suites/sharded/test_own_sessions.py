"""The application's own sessions and transactions, across shards."""

from contextlib import suppress

import pytest
from pymongo.errors import DuplicateKeyError
from pymongo.read_concern import ReadConcern

from saferetry.errors import TransactionUsageError
from tests.support.driving import done
from tests.support.sessions import entered, own_transaction


async def test_inner_abort_is_undone_on_every_shard(service, shard):
    shard()

    @service.once()
    async def handle(key):
        await service.insert(1, k=1)
        with suppress(DuplicateKeyError):
            async with own_transaction(service.client) as session, entered(session.bind()):
                for k in (2, 102, 1):
                    await service.insert(k, k=k)
        async with own_transaction(service.client) as session:
            await done(service.db.c.insert_many([{"k": 3}, {"k": 103}], session=session))
        return await done(service.db.c.estimated_document_count())

    service.proxy.arm(command="commitTransaction", times=2)
    assert [await done(handle("k")) for _ in range(2)] == [3, 3]
    assert (sorted(service.stored("k")), service.proxy.hits) == ([1, 3, 103], 2)


async def test_inner_snapshot_needs_the_clients_read_concern(service):
    @service.once()
    async def handle(key):
        async with own_transaction(service.client, read_concern=ReadConcern("snapshot")) as session:
            await done(service.db.c.insert_one({"_id": 1}, session=session))

    service.plain_db.create_collection("c")
    with pytest.raises(TransactionUsageError, match="readConcernLevel=snapshot"):
        await done(handle("k"))
    service.connect(readConcernLevel="snapshot")
    await done(handle("k"))
    assert service.stored() == [1]


async def test_upsert_on_an_explicit_session_is_retried_once(service, shard):
    shard()
    collection = service.db.c
    async with entered(service.client.start_session()) as session:
        await done(collection.find_one(session=session))  # later commands carry its cluster time
        service.proxy.arm(command="update", times=2)
        await done(
            collection.update_one({"k": 101}, {"$inc": {"n": 1}}, upsert=True, session=session)
        )
    assert (service.stored("n"), service.proxy.hits) == ([1], 2)
