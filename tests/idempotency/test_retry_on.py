"""The `retry_on` option, which names the exceptions after which a handler is rerun."""

import pytest

from tests.support.driving import done
from tests.support.handlers import HandlerError


async def test_listed_exceptions_are_retried_while_the_budget_lasts(service):
    service.connect(record_ms=2_000)

    @service.once(retry_on=(HandlerError, LookupError))
    async def handle(key: str) -> None:
        await service.insert(service.runs)
        if service.runs < 4:
            raise (HandlerError, KeyError)[service.runs % 2]
        if key == "hopeless":
            raise HandlerError

    await done(handle("k"))
    assert service.stored() == [4]
    with pytest.raises(HandlerError):
        await done(handle("hopeless"))


async def test_time_spent_in_the_handler_counts_against_the_budget(service):
    service.connect(record_ms=300)

    @service.once(retry_on=ValueError)
    async def fail(key: str) -> None:
        await service.insert(key)
        await done(service.sleep(0.1))
        raise ValueError

    with pytest.raises(ValueError):  # noqa: PT011
        await done(fail("k"))
    assert service.runs < 8


async def test_nested_handler_is_retried_on_its_listed_exceptions(service):
    @service.once(retry_on=ValueError)
    async def pay(key: str) -> None:
        await done(service.db.c.insert_one({}))
        if service.runs < 4:
            raise ValueError

    @service.once()
    async def order(key: str) -> None:
        await done(pay(key))

    await done(order("k"))
    assert (len(service.stored()), service.runs) == (1, 4)
