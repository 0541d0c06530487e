"""A call uses up its key if it changes data, uses the outbox or returns a value."""

import pytest

from tests.support.driving import done


async def runs_in_two_calls(service, work):
    runs = []

    @service.once()
    async def handle(key):
        runs.append(key)
        return await work()

    await done(handle("k"))
    await done(handle("k"))
    return len(runs)


@pytest.mark.parametrize("value", [False, 0, "", [], "done"], ids=repr)
async def test_any_value_uses_up_the_key(service, value):
    async def work():
        return value

    assert await runs_in_two_calls(service, work) == 1


async def test_a_change_uses_up_the_key(service):
    async def work():
        await done(service.db.c.insert_one({}))

    assert await runs_in_two_calls(service, work) == 1


async def test_a_published_message_uses_up_the_key(service):
    async def work():
        service.app.publish("events", b"paid")

    assert await runs_in_two_calls(service, work) == 1


@pytest.mark.parametrize("operation", ["find_one", "delete_one"])
async def test_a_call_without_any_of_these_leaves_the_key_unused(service, operation):
    async def work():
        await done(getattr(service.db.c, operation)({}))

    assert await runs_in_two_calls(service, work) == 2
