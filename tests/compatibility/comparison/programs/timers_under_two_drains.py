"""A test lets two drains race for the same timers, as two workers would."""

import asyncio
import os

from saferetry import App, AsyncMongoClient
from saferetry.testing import drain

client = AsyncMongoClient(os.environ["MONGODB_URI"])
db = client.get_database()
app = App(os.environ["TOPIC"], client)


@app.timer
async def expire(key, when, at, slot, cancel):
    await db.fired.insert_one({"got": [key, when, at, slot, cancel]})


@app.timer
async def export(page):
    await db.pages.insert_one({"page": page})
    if page < 120:
        await export.after(0, page + 1)


@app.once(key="order")
async def place(order):
    await expire.after(0, key=order, when=1, at=2, slot=3, cancel=4)


@app.once(key="day")
async def close(day):
    await export.after(60, 1)


async def main():
    for order in ("o1", "o2"):
        await place(order)
    print(await asyncio.gather(drain(app, advance=0), drain(app, advance=0)))
    print(sorted([each["got"] async for each in db.fired.find()]))
    await close("monday")
    await drain(app, advance=60)
    print(await db.pages.count_documents({}), await db.saferetry_outbox.count_documents({}))
    await client.close()


asyncio.run(main())
