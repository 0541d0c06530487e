"""Typed messages in calls that the application makes itself."""

import json

import pytest

from saferetry import Message
from saferetry.testing import make_message
from tests.support.driving import api, done
from tests.support.handlers import HandlerError
from tests.support.service import async_only, service

__all__ = ["api", "service"]


@pytest.mark.parametrize("batch", [False, True])
@pytest.mark.parametrize("is_decoded", [False, True])
async def test_each_attempt_gets_a_fresh_value(service, batch, is_decoded):
    errors = [HandlerError()]

    @service.app.topic("orders", value=json.loads, batch=batch, retry_on=HandlerError)
    @service.api.function
    async def handle(delivery) -> None:
        order = (delivery[0] if batch else delivery).value()
        order["cents"] += 5
        await done(service.db.c.insert_one(order))
        if errors:
            raise errors.pop()

    raw = make_message({"cents": 100})
    for message in (Message(raw, {"cents": 100}) if is_decoded else raw, raw):
        await done(handle([message] if batch else message))
    assert service.stored("cents") == [105]


async def test_only_a_malformed_payload_goes_to_on_failure(service):
    errors = [ValueError(), ConnectionError()]

    def decode(_payload):
        raise errors.pop()

    async def record(failure) -> None:
        await service.insert(failure.arguments["message"].value())

    @service.app.topic("orders", value=decode, on_failure=service.api.function(record))
    @service.api.function
    async def handle(message) -> None:
        await service.insert(message.offset())

    message = make_message("bad")
    with pytest.raises(ConnectionError):
        await done(handle(message))
    await done(handle(message))
    assert service.stored() == [b"bad"]


@async_only
async def test_async_decoder_is_awaited(service):
    async def decode(payload):
        return int(payload)

    @service.app.topic("orders", value=decode)
    async def handle(message):
        return message.value()

    assert await handle(make_message("7")) == 7
    assert await handle(make_message(None)) is None
