"""A handler that waits for a change, which its snapshot cannot show, is warned."""

from datetime import UTC, datetime, timedelta

import pytest
from pymongo.errors import DuplicateKeyError

from saferetry import outside_transaction
from tests.support.driving import done

NOW = datetime.now(UTC)


@pytest.fixture(autouse=True)
def held_lock(service):
    service.plain_db.locks.insert_one({"_id": "export", "until": NOW + timedelta(hours=1)})


def warnings(caplog):
    return [line for line in caplog.messages if "keeps repeating" in line]


async def look(db, turn):
    await done(db.locks.find_one({"_id": "export"}))


async def take_if_expired(db, turn):
    now = NOW + timedelta(seconds=turn)
    expired = {"_id": "export", "until": {"$lt": now}}
    await done(db.locks.find_one_and_update(expired, {"$set": {"until": now}}))


async def remove_if_expired_and_look(db, turn):
    await done(db.locks.delete_one({"until": {"$lt": int(NOW.timestamp()) + turn}}))
    await look(db, turn)


async def look_up_another_order(db, turn):
    await done(db.orders.find_one({"_id": turn}))


async def count_another_day(db, turn):
    await done(db.orders.count_documents({"day": NOW - timedelta(days=turn)}))


async def look_and_count(db, turn):
    await look(db, turn)
    await done(db.locks.update_one({"_id": "count"}, {"$inc": {"n": 1}}, upsert=True))


async def loop_in_handler(service, clock, step, *, pause):
    @service.once()
    async def export(key):
        for turn in range(12):
            await step(service.db, turn)
            clock.advance(pause)
        await service.insert(key)

    await done(export("k"))
    assert service.stored() == ["k"]


@pytest.mark.parametrize("poll", [look, take_if_expired, remove_if_expired_and_look])
async def test_polling_is_reported_once_with_the_remedy(service, driven_clock, caplog, poll):
    await loop_in_handler(service, driven_clock, poll, pause=0.5)

    (warning,) = warnings(caplog)
    assert service.db.locks.full_name in warning
    assert "retry_on" in warning


@pytest.mark.parametrize(
    ("step", "pause"),
    [(look_up_another_order, 0.5), (count_another_day, 0.5), (look_and_count, 0.5), (look, 0.2)],
)
async def test_progress_or_a_brief_repetition_is_not_reported(
    service, driven_clock, caplog, step, pause
):
    await loop_in_handler(service, driven_clock, step, pause=pause)

    assert warnings(caplog) == []


async def test_a_handler_that_raises_instead_sees_the_release(service):
    @service.once(retry_on=BlockingIOError)
    async def export(key):
        if await done(service.db.locks.find_one({"_id": "export"})):
            with outside_transaction():  # as its holder would
                service.plain_db.locks.delete_one({"_id": "export"})
            raise BlockingIOError
        await service.insert(key)

    await done(export("k"))

    assert (service.runs, service.stored()) == (2, ["k"])


async def test_a_rejected_insert_needs_no_warning_because_it_sees_the_release(service):
    @service.once()
    async def export(key):
        with pytest.raises(DuplicateKeyError):
            await service.insert("export", "locks")
        with outside_transaction():
            service.plain_db.locks.delete_one({"_id": "export"})
        await service.insert("export", "locks", owner=key)

    await done(export("k"))

    assert service.stored("owner", "locks") == ["k"]


async def test_only_a_handlers_first_such_call_is_reported(service, driven_clock, caplog):
    @service.once()
    async def export(key):
        for turn in range(12):
            await look(service.db, turn)
            driven_clock.advance(0.5)

    await done(export("may"))
    await done(export("june"))

    assert len(warnings(caplog)) == 1
