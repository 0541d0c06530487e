"""The `on_failure` callback, which runs in place of a handler that failed permanently."""

import pytest

from saferetry import Failure
from tests.support.driving import done
from tests.support.handlers import HandlerError


@pytest.mark.usefixtures("replay_disabled")
async def test_on_failure_replaces_the_handler_and_its_result_is_stored(service):
    failures: list[Failure] = []

    async def keep(failure: Failure) -> str | None:
        failures.append(failure)
        lines = failure.arguments["lines"]
        while lines:
            await service.insert(lines.pop(), "failed")
        return "kept" if failure.key == "7" else None

    @service.once(on_failure=service.api.function(keep), name="orders")
    async def handle(key: int, lines: list[int]) -> str:
        await service.insert(1)
        lines.clear()
        raise HandlerError("no such article")

    # Lose the reply to the second insert of `keep`.
    service.proxy.arm(command="insert", skip=2)
    for _ in range(2):
        assert await done(handle(7, lines=[1, 2, 3])) == "kept"
        assert await done(handle(8, [])) is None
    assert service.stored() == []
    assert service.stored(collection="failed") == [1, 2, 3]
    assert [failure.key for failure in failures] == ["7", "7", "8"]
    failure = failures[0]
    assert (failure.handler, set(failure.arguments), failure.attempts) == (
        "orders",
        {"key", "lines"},
        1,
    )
    assert repr(failure.exception) == "HandlerError('no such article')"


async def test_error_in_on_failure_propagates_and_nothing_is_stored(service):
    async def keep(failure: Failure) -> None:
        await service.insert(1)
        raise LookupError(service.runs)

    @service.once(on_failure=service.api.function(keep))
    async def handle(key: str) -> None:
        raise HandlerError

    for run in ("1", "2"):
        with pytest.raises(LookupError, match=run):
            await done(handle("k"))
    assert service.stored() == service.stored(collection="saferetry_records") == []


async def test_message_without_a_key_goes_to_on_failure_and_others_proceed(service):
    async def keep(failure: Failure) -> None:
        assert (failure.key, failure.attempts, type(failure.exception)) == (None, 0, KeyError)
        await done(service.db.failed.insert_one(dict(failure.arguments["message"])))

    @service.once(lambda message: message["order"], on_failure=service.api.function(keep))
    async def handle(message: dict[str, int]) -> None:
        await service.insert(message["order"])

    for message in ({"order": 1}, {"oder": 2}, {"order": 3}):
        await done(handle(message))
    assert service.stored() == [1, 3]
    assert service.stored("oder", "failed") == [2]
