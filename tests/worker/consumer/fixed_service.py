"""The service that the redrive tests load, configured by the environment."""

from __future__ import annotations

import os
import signal

from saferetry import App, AsyncMongoClient, MongoClient, events

NAME = os.environ["SHOP_NAME"]
DATABASE = os.environ["SHOP_DATABASE"]


def sync_app() -> App:
    app = App(NAME, MongoClient(os.environ["SHOP_URI"]), database=DATABASE)

    size = int(os.environ.get("SHOP_BATCH_SIZE", "1"))

    @app.topic(NAME, value=int, max_batch_size=size, dead_letters=f"{NAME}.dead")
    def add(message) -> None:
        app.client[DATABASE].effects.insert_one({"value": message.value()})
        app.client[DATABASE].total.update_one({}, {"$inc": {"count": 1}}, upsert=True)
        if str(message.value()) == os.environ.get("SHOP_KILL_AT"):
            os.kill(os.getpid(), signal.SIGKILL)

    if "SHOP_KILL_WHEN_DONE" in os.environ:
        events.listen(lambda event: event.kind == "done" and os.kill(os.getpid(), signal.SIGKILL))
    return app


async def async_app() -> App:
    app = App(NAME, AsyncMongoClient(os.environ["SHOP_URI"]), database=DATABASE)
    await app.client.admin.command("ping")

    @app.topic(NAME, value=int, batch=True, dead_letters=f"{NAME}.dead")
    async def add_all(messages) -> None:
        # The killed redrive has left this document locked.
        await app.client[DATABASE].total.update_one({}, {"$inc": {"count": 1}})
        await app.client[DATABASE].effects.insert_many({"value": each.value()} for each in messages)

    return app
