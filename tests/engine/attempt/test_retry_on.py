"""The `retry_on` option, which names the exceptions after which a handler is rerun."""

import pytest

from saferetry import events
from saferetry._client.driver.binding import bound_session
from tests.support.driving import done
from tests.support.handlers import HandlerError


@pytest.mark.usefixtures("driven_clock")
async def test_listed_exceptions_are_retried_while_the_budget_lasts(service):
    service.connect(handler_retry_ms=2_000)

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


async def test_time_spent_in_the_handler_counts_against_the_budget(service, driven_clock):
    service.connect(handler_retry_ms=300)

    @service.once(retry_on=ValueError)
    async def fail(key: str) -> None:
        await service.insert(key)
        driven_clock.advance(0.1)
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


async def test_nested_retry_emits_its_event_outside_the_transaction(service):
    emitted = []

    def listen(event):
        emitted.append((event.kind, event.handler, event.error, bound_session(service.client)))

    @service.once(retry_on=HandlerError)
    async def pay(key: str) -> None:
        if service.runs < 4:
            raise HandlerError
        await service.insert("paid")

    @service.once()
    async def order(key: str) -> None:
        await done(pay(key))
        await service.insert("ordered")
        raise LookupError

    stop = events.listen(listen)
    try:
        with pytest.raises(LookupError):
            await done(order("k"))
    finally:
        stop()
    again = ("again", "pay", "HandlerError", None)
    assert emitted == [again, again, ("failed", "order", "LookupError", None)]
    assert service.stored() == []


def caused_by(cause):
    error = HandlerError()
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("members", "result"),
    [
        ([ConnectionResetError()], "done"),
        ([HandlerError(), ExceptionGroup("inner", [ConnectionError()])], "done"),
        ([HandlerError()], "failed"),
        ([caused_by(ConnectionError())], "failed"),
    ],
    ids=["listed", "nested beside another", "not listed", "only a cause"],
)
async def test_group_is_retried_if_a_member_is_listed(service, members, result):
    async def give_up(failure):
        return "failed"

    @service.once(retry_on=ConnectionError, on_failure=service.api.function(give_up))
    async def handle(key):
        if service.runs == 1:
            raise ExceptionGroup("tasks", members)
        return "done"

    assert await done(handle("k")) == result
