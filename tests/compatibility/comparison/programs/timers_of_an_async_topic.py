"""An async topic's handler sets a timer for each key, and the timer publishes a message."""

import asyncio
import os

from pydantic import BaseModel

from saferetry import App, AsyncMongoClient
from saferetry.testing import drain, feed_async

client = AsyncMongoClient(os.environ["MONGODB_URI"])
db = client.get_database()
app = App(os.environ["TOPIC"], client)


class Order(BaseModel):
    id: str
    seconds: int


@app.timer
async def expire(order: Order):
    if await db.reservations.find_one_and_delete({"_id": order.id, "paid": False}):
        app.publish("expired", order, key=order.id)


@app.topic("orders", key="order.id", same=(), max_batch_size=10)
async def reserve(order: Order):
    await db.reservations.insert_one({"_id": order.id, "paid": False})
    await expire.after(order.seconds, order)


async def main():
    orders = [Order(id=id_, seconds=seconds) for id_, seconds in [("a", 30), ("b", 10), ("a", 5), ("c", 20)]]
    await feed_async(app, "orders", *orders)
    await db.reservations.update_one({"_id": "c"}, {"$set": {"paid": True}})
    for seconds in (9, 1, 60):
        print([(each.key, each.value) for each in await drain(app, advance=seconds)])
    print(await db.reservations.distinct("_id"))
    await client.close()


asyncio.run(main())
