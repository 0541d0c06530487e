"""`server_info`, which libraries call when they are first used, is answered in a handler."""

import pytest

from tests.support.driving import done
from tests.support.sessions import entered


@pytest.mark.parametrize("writes_first", [False, True])
async def test_it_is_answered_and_the_writes_stay_in_one_transaction(service, writes_first):
    @service.once()
    async def handle(key):
        if writes_first:
            await service.insert("before")
        info = await done(service.client.server_info())
        await service.insert("after")
        if key == "declined":
            raise LookupError
        return info["version"]

    with pytest.raises(LookupError):
        await done(handle("declined"))
    assert service.stored() == []

    assert await done(handle("k")) == service.plain_db.client.server_info()["version"]
    assert service.stored() == (["after", "before"] if writes_first else ["after"])


async def test_it_is_answered_with_the_applications_session(service):
    @service.once()
    async def handle(key):
        async with entered(service.client.start_session()) as session:
            return (await done(service.client.server_info(session=session)))["version"]

    assert await done(handle("k")) == service.plain_db.client.server_info()["version"]


async def test_its_lost_reply_does_not_fail_the_call(service):
    @service.once()
    async def handle(key):
        await service.insert(key)
        await done(service.client.server_info())

    service.proxy.arm(command="buildinfo")
    await done(handle("k"))

    assert service.proxy.hits
    assert service.stored() == ["k"]
