"""The first decorated call of a new client leaves the driver's session pool fit for the writes after it."""

import pytest

from tests.support.driving import done


@pytest.fixture
async def handle(records):
    """A handler that finished the key "repeated" before its service was restarted."""

    @records.once()
    async def handle(key):
        if key in ("repeated", "fails after a write"):
            await records.insert(key, "handled")
        if key.startswith("fails"):
            raise ValueError(key)

    await done(handle("repeated"))
    records.connect()
    records.log.clear()
    return handle


@pytest.mark.parametrize(
    "key", ["repeated", "fails at once", "fails after a write", "sends nothing"]
)
async def test_plain_writes_after_the_first_call_are_stored(records, handle, key):
    if key.startswith("fails"):
        with pytest.raises(ValueError, match=key):
            await done(handle(key))
    else:
        await done(handle(key))
    for number in range(8):
        await records.insert(number)
    assert records.found() == list(range(8))


async def test_a_restart_only_checks_the_index_and_looks_up_the_record(records, handle, caplog):
    await done(handle("repeated"))
    assert records.log.names() == ["listIndexes", "find"]
    assert not caplog.records
