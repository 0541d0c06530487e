"""A call that changed nothing is committed, and a redelivery does not meet later data."""

from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.driving import done

TOMBSTONE = SimpleNamespace(topic="t", partition=0, offset=0, key="a", value=None, timestamp=1)


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("kind", ["message", "driver result"])
async def test_redelivered_delete_spares_a_later_document(service, kind, is_nested):
    @service.once(None)
    async def on_message(message: Any) -> None:
        await done(service.db.c.delete_one({"_id": message.key}))

    @service.once()
    async def clear(key: str) -> Any:
        return await done(service.db.c.delete_many({}))

    async def deliver(key: int) -> None:
        await done(on_message(TOMBSTONE) if kind == "message" else clear("k"))

    call = service.once()(deliver) if is_nested else deliver
    await done(call(1))
    await service.insert("a")
    await done(call(2))
    assert service.stored() == ["a"]


async def test_unmatched_write_is_committed_without_using_up_an_explicit_key(service):
    @service.once()
    async def handle(key: str) -> None:
        await done(service.db.c.delete_many({}))

    await done(handle("k"))
    assert service.log.sends("commitTransaction") == 1
    assert service.stored(collection="saferetry_records") == []


async def test_declined_message_stays_declined_when_it_is_redelivered(service):
    @service.once(None)
    async def debit(message: Any) -> None:
        if await done(service.db.c.find_one("deposit")):
            await service.insert("debit")

    await done(debit(TOMBSTONE))
    await service.insert("deposit")
    await done(debit(TOMBSTONE))
    assert service.stored() == ["deposit"]


async def test_message_that_touches_no_data_costs_no_commit(service):
    @service.once(None)
    async def on_message(message: Any) -> None:
        pass

    await done(on_message(TOMBSTONE))
    assert service.log.sends("insert", "commitTransaction") == 0
