"""A new client's first idempotent call is cheap and leaves the driver's session pool usable."""

import pytest

from tests.support.driving import done


@pytest.fixture
async def handle(service):
    """A handler that completed the key "repeated" before its service was restarted."""

    @service.once()
    async def handle(key):
        if key in ("repeated", "fails after a write"):
            await service.insert(key, "handled")
        if key.startswith("fails"):
            raise ValueError(key)

    await done(handle("repeated"))
    service.connect()
    service.log.clear()
    return handle


@pytest.mark.parametrize(
    "key", ["repeated", "fails at once", "fails after a write", "sends nothing"]
)
async def test_plain_writes_after_the_first_call_are_stored(service, handle, key):
    if key.startswith("fails"):
        with pytest.raises(ValueError, match=key):
            await done(handle(key))
    else:
        await done(handle(key))
    for number in range(8):
        await service.insert(number)
    assert service.stored() == list(range(8))


async def test_restart_only_checks_the_index_and_looks_up_the_record(service, handle, caplog):
    await done(handle("repeated"))
    assert service.log.names() == ["listIndexes", "find"]
    assert not caplog.records
