"""The saves of ODMs are buffered, and run again like other writes."""

from __future__ import annotations  # without it, ODMantic finds no fields on Python 3.14

from contextlib import suppress

import beanie
import mongoengine
import odmantic
import pytest
from pymongo.errors import DuplicateKeyError

from saferetry.errors import SafeRetryError
from saferetry.testing import feed_async
from tests.support.driving import api, done
from tests.support.service import service, sync_only, whole_batches

__all__ = ["api", "service", "whole_batches"]

pytestmark = pytest.mark.usefixtures("whole_batches")

DUPLICATES = (DuplicateKeyError, mongoengine.NotUniqueError, odmantic.exceptions.DuplicateKeyError)


class EngineTicket(mongoengine.Document):
    number = mongoengine.IntField()
    meta = {"collection": "c"}  # noqa: RUF012 - mongoengine's convention


class BeanieTicket(beanie.Document):
    number: int

    class Settings:
        name = "c"
        use_state_management = True


class ManticTicket(odmantic.Model):
    number: int
    model_config = {"collection": "c"}  # noqa: RUF012 - ODMantic's convention


@pytest.fixture
async def create(service, odm):
    """A function that stores a ticket with a unique number."""
    service.plain_db.c.create_index("number", unique=True)
    if odm == "beanie":
        await beanie.init_beanie(database=service.db, document_models=[BeanieTicket])
        yield lambda number: BeanieTicket(number=number).insert()
    elif odm == "odmantic":
        engine = odmantic.SyncEngine(service.client, service.db.name)
        yield lambda number: engine.save(ManticTicket(number=number))
    else:
        mongoengine.connect(
            service.db.name,
            mongo_client_class=lambda **_: service.client,
            uuidRepresentation="standard",
        )
        EngineTicket.ensure_indexes()
        yield lambda number: EngineTicket(number=number).save()
        mongoengine.disconnect()


@pytest.mark.parametrize(
    ("api", "odm"),
    [("sync", "mongoengine"), ("sync", "odmantic"), ("async", "beanie")],
    indirect=["api"],
)
async def test_saves_are_merged_and_a_duplicate_is_caught(service, create):
    async def handle(message):
        with suppress(*DUPLICATES):
            await done(create(int(message.value())))
            service.app.publish("tickets", message.value())

    service.app.topic("t", buffer_writes=True)(service.api.function(handle))
    await feed_async(service.app, "t", b"1", b"2", b"3")
    sizes = {
        len(each.get("documents") or each["updates"])
        for each in service.log.commands("insert", "update")
        if "c" in (each.get("insert"), each.get("update"))
    }
    assert sizes == {3}

    await feed_async(service.app, "t", b"4", b"2", b"5")
    assert service.stored("number") == [1, 2, 3, 4, 5]
    assert service.stored("value", "saferetry_outbox") == [b"1", b"2", b"3", b"4", b"5"]


@sync_only
@pytest.mark.parametrize("odm", ["mongoengine"])
async def test_a_rerun_is_loud_for_a_document_from_before_the_batch(service, create):
    ticket = create(1)

    @service.app.topic("t", buffer_writes=True)
    def handle(_message):
        ticket.number += 1
        ticket.save()
        with suppress(*DUPLICATES):
            create(ticket.number)

    with pytest.raises(SafeRetryError, match="from before the call"):
        await feed_async(service.app, "t", b"")
    assert service.stored("number") == [1]
