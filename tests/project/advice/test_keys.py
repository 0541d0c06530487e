"""The advice about a missing key keeps equal pieces of work apart."""

import json
from types import SimpleNamespace

import pytest

from saferetry.errors import ConfigurationError
from saferetry.testing import make_message
from tests.support.driving import done


async def test_a_consumer_passes_the_message_instead_of_its_value(service):
    @service.once(None)
    async def deposit(message):
        await done(service.db.c.insert_one(json.loads(message.value())))

    messages = [make_message({"account": "ada", "cents": 5}) for _ in range(3)]
    with pytest.raises(ConfigurationError, match=r"them\. In a consumer, pass the message itself"):
        await done(deposit(json.loads(messages[0].value())))

    for message in messages * 2:
        await done(deposit(message))
    assert service.stored("cents") == [5, 5, 5]


async def test_the_batch_of_a_library_is_passed_as_a_list_of_messages(service):
    def poll(count):
        items = [{"offset": n, "key": None, "value": n, "timestamp": 1} for n in range(count)]
        return SimpleNamespace(topic="orders", partition=0, items=items)

    @service.once(None)
    async def store(messages):
        await done(service.db.c.insert_many({"value": each.value} for each in messages))

    with pytest.raises(ConfigurationError, match="the message itself or a list of them"):
        await done(store(poll(2)))

    for batch in (poll(2), poll(4)):  # after a crash, the batch comes back longer
        origin = {"topic": batch.topic, "partition": batch.partition}
        await done(store([SimpleNamespace(**origin, **item) for item in batch.items]))
    assert service.stored("value") == [0, 1, 2, 3]


@pytest.mark.parametrize("missing", [None, ""])
async def test_work_without_a_key_gets_its_own_id(service, missing):
    @service.once()
    async def deposit(key, cents):
        await done(service.db.c.insert_one({"cents": cents}))

    with pytest.raises(TypeError, match="Give the work its own ID"):
        await done(deposit(missing, 5))

    for key in ("deposit-1", "deposit-2") * 2:
        await done(deposit(key, 5))
    assert service.stored("cents") == [5, 5]
