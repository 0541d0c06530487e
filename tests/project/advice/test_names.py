"""The advice to change a name or a key does not repeat completed work."""

import pytest

from saferetry.errors import KeyReusedError
from saferetry.testing import make_message
from tests.support.driving import done
from tests.support.service import sync_only


async def test_a_handler_gets_a_new_name_after_its_offsets_are_committed(service):
    async def store(message):
        await done(service.db.c.insert_one({"value": message.value().decode()}))

    handler = service.once(None)(store)
    await done(handler(make_message("old", offset=0, timestamp=1)))
    recreated = make_message("new", offset=0, timestamp=2)
    with pytest.raises(KeyReusedError, match="commit all processed offsets, and then give"):
        await done(handler(recreated))

    handler = service.once(None, name="store-2")(store)
    for _ in range(2):
        await done(handler(recreated))
    assert service.stored("value") == ["new", "old"]


@sync_only
async def test_the_tenant_goes_into_the_keys_of_new_work_only(service):
    class Tenant:
        def __init__(self, name):
            self.db = service.client[name]

        @service.app.once(key="key")
        def book(self, key):
            service.db.c.insert_one({"tenant": self.db.name})

    north, south = Tenant("north"), Tenant("south")
    north.book("order-7")
    with pytest.raises(KeyReusedError, match="Put the tenant into the keys of new work only"):
        south.book("order-7")

    for _ in range(2):
        north.book("order-7")
        south.book(("south", "order-7"))
    assert service.stored("tenant") == ["north", "south"]
