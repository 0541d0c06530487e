"""The stated limits: what is within them works, and what is not is refused clearly."""

import pytest

from saferetry.errors import ConfigurationError
from tests.support.driving import done
from tests.support.service import sync_only

MIB = 2**20


def nested(levels):
    value = 1
    for _ in range(levels):
        value = {"a": value}
    return value


@pytest.fixture
def handle(service):
    @service.once(same=("argument",))
    async def handle(key, argument=None, result=None):
        await done(service.db.c.insert_one({}))
        return result

    return handle


@sync_only
async def test_values_at_the_limits_work(service, handle):
    result = "x" * (16 * MIB - 1024)
    for _ in range(2):
        handle("k" * 4 * MIB)
        handle("deep", nested(200), nested(100))
        assert len(handle("large", result=result)) == len(result)
    assert len(service.stored()) == 3


async def test_key_or_argument_beyond_its_limit_is_refused_before_the_handler(service, handle):
    with pytest.raises(ConfigurationError, match=r"key has 4,194,306 bytes.* 4 MiB"):
        await done(handle("é" * (2 * MIB + 1)))
    cycle = []
    cycle.append(cycle)
    for argument in (nested(201), nested(5000), cycle):
        with pytest.raises(ConfigurationError, match=r"'argument'.* 200 levels"):
            await done(handle("k", argument))
    assert service.runs == 0


async def test_result_beyond_its_limit_commits_nothing(service, handle):
    for result, limit in [
        ("x" * 17 * MIB, "16 MiB"),
        (nested(190), "levels"),
        (nested(250), "levels"),
    ]:
        with pytest.raises(ConfigurationError, match=f"result.* {limit}"):
            await done(handle("k", result=result))
    assert service.stored() == []
    assert service.runs == 3


@sync_only
async def test_result_that_is_too_large_for_both_forms_is_stored_plain(
    service, monkeypatch, caplog
):
    @service.once()
    async def handle(key) -> tuple[str]:
        return ("x" * 600,)

    monkeypatch.setattr("saferetry._values.codec._MAX_BYTES_OF_BOTH_FORMS", 1_000)
    assert [await done(handle("k")) for _ in range(2)] == [["x" * 600]] * 2
    assert service.runs == 1
    assert caplog.text.count("with its type it would exceed the limit") == 1
