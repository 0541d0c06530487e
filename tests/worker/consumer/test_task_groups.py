"""`retry_on` sees the errors that a task group has collected."""

import asyncio
import time

from saferetry import AsyncMongoClient


def test_outage_inside_a_task_group_makes_no_dead_letter(shop):
    app = shop.app(client=AsyncMongoClient)
    requests = []

    async def fetch_price():
        requests.append(time.monotonic())
        if requests[-1] < requests[0] + 3:
            raise ConnectionRefusedError

    @app.topic(shop.name, retry_on=ConnectionError, dead_letters=shop.dead)
    async def add(message):
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(fetch_price())
        await app.client[shop.db.name].effects.insert_one({"value": message.value().decode()})

    shop.produce(range(20))
    shop.consume(app)
    assert shop.effects == [str(number) for number in range(20)]
