"""The stated limits: what is within them works, and what is not is refused clearly."""

import datetime as dt
import tracemalloc
from dataclasses import dataclass
from decimal import Decimal
from enum import StrEnum

import pytest

from saferetry._handlers.identity.details import ArgumentDetails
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
async def test_memory_for_an_argument_does_not_grow_with_its_depth(handle):
    def peak_for(depth):
        argument = [{"price": Decimal(1)} for _ in range(500)]
        for _ in range(depth):
            argument = {"a": argument}
        tracemalloc.start()
        try:
            handle(depth, argument)
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    handle("warm-up")
    assert peak_for(190) < 2 * peak_for(1)


def test_rows_without_details_keep_no_memory():
    rows = [(dt.datetime(2020, 1, 1, tzinfo=dt.UTC), [0.5, 1.5])] * 5_000
    details = ArgumentDetails(normal=True)
    tracemalloc.start()
    try:
        details.add(("rows",), rows)
        kept, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert kept < MIB / 2


class Priority(StrEnum):
    LOW = "low"
    HIGH = "high"

    def __lt__(self, other):
        return list(Priority).index(self) < list(Priority).index(other)


@sync_only
@pytest.mark.parametrize("other", [[1], {"n": 1}])
async def test_keys_may_mix_text_and_an_enum_with_its_own_order(service, handle, other):
    for _ in range(2):
        handle("k", {"total": other, Priority.HIGH: other, Priority.LOW: Decimal(2)})
    assert service.runs == 1


@sync_only
@pytest.mark.parametrize("argument", ["secret\ud800", {"secret\ud800": 1}])
async def test_argument_with_a_lone_surrogate_is_told_so(handle, argument):
    with pytest.raises(ConfigurationError, match="'argument' contains a lone surrogate") as error:
        handle("k", argument)
    assert "secret" not in str(error.value)


@sync_only
@pytest.mark.parametrize(
    ("result", "cause"),
    [("secret\ud800", "a lone surrogate"), ({"secret": [2**64]}, "an integer beyond")],
)
async def test_result_with_an_unstorable_scalar_is_told_so(service, handle, result, cause):
    with pytest.raises(ConfigurationError, match=f"result.* contains {cause}") as error:
        handle("k", result=result)
    assert "secret" not in str(error.value)
    assert "nnotat" not in str(error.value)
    assert service.stored() == []


@dataclass
class Note:
    text: str


@sync_only
async def test_model_with_a_lone_surrogate_is_told_so(service):
    @service.once()
    async def handle(key) -> Note:
        return Note("\ud800")

    with pytest.raises(ConfigurationError, match=r"result.* contains a lone surrogate"):
        handle("k")


@dataclass
class Box:
    content: object


@sync_only
async def test_storable_integer_is_not_blamed_for_an_unstorable_object(service):
    @service.once()
    async def handle(key, content) -> dict[str, int | Box]:
        return {"n": 2**70, "box": Box(content or object())}

    assert handle("storable", "text")["n"] == 2**70
    with pytest.raises(ConfigurationError, match="object has no stored form"):
        handle("unstorable", None)


@sync_only
async def test_result_that_is_too_large_for_both_forms_is_stored_plain(
    service, monkeypatch, caplog
):
    @service.once()
    async def handle(key) -> tuple[str]:
        return ("x" * 1_000,)

    monkeypatch.setattr("saferetry._values.codec._MAX_BYTES_OF_BOTH_FORMS", 1_000)
    assert [await done(handle("k")) for _ in range(2)] == [["x" * 1_000]] * 2
    assert service.runs == 1
    assert caplog.text.count("would exceed the limit") == 1
