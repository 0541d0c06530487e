"""A program that `test_altered_driver.py` runs on an altered PyMongo.

Its arguments are a URI with a database, and the names of scenarios. It runs each with both APIs,
and prints the outcomes as JSON.
"""

from __future__ import annotations

import asyncio
import json
import sys
from contextlib import suppress
from typing import Any

import pymongo
from pymongo import WriteConcern

from saferetry import App
from tests.support.driving import Api, Work, done


async def insert(collection: Any) -> None:
    await done(collection.insert_one({}))


async def insert_and_catch(collection: Any) -> None:
    with suppress(Exception):
        await insert(collection)


async def insert_or_raise(collection: Any) -> None:
    try:
        await insert(collection)
    except Exception:  # noqa: BLE001 - as real handlers do
        raise ValueError("the handler's own error") from None


async def insert_with_session(collection: Any) -> None:
    await done(collection.insert_one({}, session=collection.database.client.start_session()))


async def insert_with_session_and_catch(collection: Any) -> None:
    with suppress(Exception):
        await insert_with_session(collection)


async def insert_unacknowledged(collection: Any) -> None:
    unacknowledged = collection.with_options(write_concern=WriteConcern(0))
    await done(unacknowledged.insert_many([{}], ordered=False))


async def read(collection: Any) -> int:
    return await done(collection.count_documents({}))


async def read_with_session(collection: Any) -> int:
    session = collection.database.client.start_session()
    return await done(collection.count_documents({}, session=session))


async def call_as_handler(api: Api, work: Work, collection: Any, *, is_nested: bool) -> object:
    app = App(collection.name, collection.database.client)

    async def on_failure(*_: object) -> str:
        return "on_failure"

    once = app.once(key="key", on_failure=api.function(on_failure))

    @once
    @api.function
    async def inner(key: str) -> Any:
        return await work(collection)

    @once
    @api.function
    async def outer(key: str) -> Any:
        return await done(inner(key))

    return await done((outer if is_nested else inner)("k"))


async def outcome_of(api: Api, client: Any, scenario: str) -> str:
    place, name = scenario.split()
    work = globals()[name]
    collection = client.get_default_database()[f"{place}_{name}_{api.is_async}"]
    try:
        if place == "outside":
            return f"returned {await work(collection)}"
        result = await call_as_handler(api, work, collection, is_nested=place == "nested")
    except Exception as exc:  # noqa: BLE001 - the outcome
        return f"{type(exc).__name__}: {exc}"
    return f"returned {result}"


async def main(uri: str, *scenarios: str) -> None:
    outcomes = {}
    for name in ("sync", "async"):
        api = Api(name)
        client = api.client(uri)
        for scenario in scenarios:
            outcomes[f"{name} {scenario}"] = await outcome_of(api, client, scenario)
        await api.close()
    json.dump({"driver": pymongo.__file__, "outcomes": outcomes}, sys.stdout)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
