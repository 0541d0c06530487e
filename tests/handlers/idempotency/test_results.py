"""Handler results, which are stored in the idempotency record and returned to duplicate calls."""

import threading
import uuid

import pytest
from bson import Decimal128
from bson.codec_options import TypeRegistry

from saferetry.testing import drain
from tests.support.decoders import decoder
from tests.support.driving import done

SAMPLE_UUID = uuid.UUID(int=7)


async def test_first_and_duplicate_calls_return_the_same_result(service):
    @service.once()
    async def handle(key: str) -> object:
        await service.insert(key)
        return (1, {"key": SAMPLE_UUID})

    assert await done(handle("k")) == await done(handle("k")) == (1, {"key": SAMPLE_UUID})


@pytest.mark.parametrize(
    ("result", "message"),
    [(threading.Lock(), "a lock"), ("x" * 2**24, "too large")],
    ids=type,
)
async def test_unstorable_result_fails_without_a_retry(service, result, message):
    @service.once()
    async def handle(key: str) -> object:
        await service.insert(1)
        return result

    with pytest.raises(Exception, match=message):
        await done(handle("k"))
    assert service.stored() == []
    assert service.runs == 1


@pytest.mark.parametrize(
    ("transform", "value"),
    [(lambda text: text + "!", "paid"), (Decimal128.to_decimal, Decimal128("1.5"))],
    ids=["not idempotent", "without an encoder"],
)
async def test_a_type_decoder_applies_once_to_results_and_calls(service, transform, value):
    service.client_options["type_registry"] = TypeRegistry([decoder(type(value), transform)])
    service.connect()
    received = []

    @service.app.after_commit
    def send(argument):
        received.append(argument)

    @service.once()
    async def handle(key):
        send(value)
        return value

    results = [await done(handle("k")), await done(handle("k"))]
    await done(drain(service.app))
    assert results + received == [transform(value)] * 3
