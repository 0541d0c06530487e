"""The advice to change a name or a key does not repeat completed work."""

import pytest

from saferetry.errors import ConfigurationError, KeyReusedError
from saferetry.testing import drain, make_message
from tests.support.driving import done
from tests.support.service import sync_only


async def test_a_handler_gets_a_new_name_after_its_offsets_are_committed(service):
    async def store(message):
        await done(service.db.c.insert_one({"value": message.value().decode()}))

    handler = service.once(None)(store)
    await done(handler(make_message("old", offset=0, timestamp=1)))
    recreated = make_message("new", offset=0, timestamp=2)
    with pytest.raises(KeyReusedError, match="commit all processed offsets and then set"):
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


@sync_only
async def test_the_newer_of_two_handlers_is_renamed(service):
    def book(key):
        service.db.c.insert_one({"by": "older"})

    def audit(key):
        service.db.c.insert_one({"by": "newer"})

    older = service.app.once(key="key")(book)
    older("order-7")
    with pytest.raises(ConfigurationError, match="Rename the newer one"):
        service.app.once(key="key", name="book")(audit)

    newer = service.app.once(key="key", name="audit")(audit)
    for handler in (older, newer, older, newer):
        handler("order-7")
    assert service.stored("by") == ["newer", "older"]


@sync_only
async def test_a_waiting_call_stays_with_the_older_after_commit_function(service):
    mails = []

    @service.app.after_commit(name="mail")
    def confirm():
        mails.append("confirmation")

    def cancel():
        mails.append("cancellation")

    @service.app.once(key="key")
    def order(key):
        confirm()

    order("order-7")
    with pytest.raises(ConfigurationError, match="give the newer one another name="):
        service.app.after_commit(name="mail")(cancel)

    service.app.after_commit(name="cancel")(cancel)
    order("order-7")
    drain(service.app)
    assert mails == ["confirmation"]
