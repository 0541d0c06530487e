"""MongoDB 4.2 rejects the `comment` of a handler's writes, which is no fault of their data."""

from contextlib import suppress

import pytest
from pymongo.server_description import ServerDescription

from saferetry.errors import ConfigurationError
from tests.support.driving import done

TOO_OLD = r"need MongoDB 4\.4 or later"


@pytest.fixture(autouse=True)
def seems_to_be_4_2(monkeypatch):
    monkeypatch.setattr("pymongo.common.MIN_SUPPORTED_WIRE_VERSION", 8)  # as in PyMongo 4.17
    monkeypatch.setattr(ServerDescription, "max_wire_version", 8)


async def test_write_is_refused_even_if_the_handler_catches_the_error(service):
    @service.api.function
    async def never(failure):
        pytest.fail("the call is not to blame")

    @service.once(on_failure=never)
    async def handle(key):
        with suppress(Exception):
            await service.insert(1)

    with pytest.raises(ConfigurationError, match=TOO_OLD):
        await done(handle("k"))
    assert (service.runs, service.stored()) == (1, [])


async def test_plain_write_and_a_handler_that_only_reads_still_work(service):
    seen = []

    @service.once()
    async def handle(key):
        seen.append(await done(service.db.c.find_one()))

    await service.insert(1)
    await done(handle("k"))
    assert seen == [{"_id": 1}]


def test_consumer_stops_without_blaming_a_message(shop):
    app = shop.app()
    shop.add_insert_handler(app, dead_letters=shop.dead)
    shop.produce(["valid"])
    with pytest.raises(ConfigurationError, match=TOO_OLD):
        shop.consume(app)
    assert (shop.stored_offsets, shop.all_dead_letters()) == ({}, [])


def test_consumer_without_transactions_still_works(shop):
    app = shop.app()
    shop.add_insert_handler(app, transaction=False)
    shop.produce(["valid"])
    shop.consume(app)
    assert shop.effects == ["valid"]
