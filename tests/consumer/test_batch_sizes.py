"""A batch of single messages takes about as many as its predecessor had the time for."""

import pytest

from saferetry.testing import feed_async


@pytest.mark.parametrize("options", [{"max_batch_size": 500}, {"buffer_writes": True}], ids=str)
async def test_slow_handler_does_not_decode_the_waiting_messages_for_each_batch(
    service, monkeypatch, options
):
    monkeypatch.setattr("saferetry._consumer.processing.batch._MAX_DURATION", -1)
    decoded = []

    def decode(payload):
        decoded.append(payload)
        return int(payload)

    @service.app.topic("orders", value=decode, **options)
    @service.api.function
    async def handle(message):
        await service.insert(message.value())

    assert await feed_async(service.app, "orders", *(b"%d" % n for n in range(30))) == []
    assert sorted(service.stored()) == list(range(30))
    assert len(decoded) < 3 * 30
