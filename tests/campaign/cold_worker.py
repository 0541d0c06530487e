"""A service that starts, makes one decorated call and then plain writes, and prints how each ended.

`python -m tests.campaign.cold_worker JSON`; see `cold_starts`.
"""

import asyncio
import ctypes
import inspect
import json
import logging
import os
import sys
from dataclasses import dataclass
from pathlib import Path

from pymongo.monitoring import CommandListener

from saferetry import App, AsyncMongoClient, MongoClient

DATABASE = "cold"
PLAIN_WRITES = 12


@dataclass(frozen=True)
class ColdStart:
    """What one process is told."""

    name: str
    uri: str
    folder: str  # where it asks the network for faults
    is_async: bool
    key: str
    first_call: str
    lost_replies: list[
        int
    ]  # the positions, among all its commands, of those whose replies are lost


class LostReplies(CommandListener):
    def __init__(self, start):
        self._start = start
        self._position = 0

    def started(self, event):
        if self._position in self._start.lost_replies:
            (Path(self._start.folder) / str(event.request_id)).write_text(f"lost {os.getpid()}")
        self._position += 1

    def succeeded(self, event): ...

    def failed(self, event): ...


def create_handler(client, start):
    handled = client[DATABASE].handled
    writes = start.first_call not in ("fails at once", "sends nothing")

    def finish():
        if start.first_call.startswith("fails"):
            raise ValueError
        return start.first_call if writes else None

    def handle(key):
        if writes:
            handled.insert_one({"process": start.name})
        return finish()

    async def handle_async(key):
        if writes:
            await handled.insert_one({"process": start.name})
        return finish()

    return App("cold", client, database=DATABASE).once(key="key")(
        handle_async if start.is_async else handle
    )


async def outcome_of(function, argument):
    try:
        result = function(argument)
        result = await result if inspect.isawaitable(result) else result
    except Exception as exc:  # noqa: BLE001 - the campaign judges it
        return f"raised {getattr(exc, 'code', None) or type(exc).__name__}"
    return "acknowledged" if getattr(result, "acknowledged", False) else f"returned {result}"


async def run(start):
    client_class = AsyncMongoClient if start.is_async else MongoClient
    client = client_class(
        start.uri, appName=start.name, w="majority", event_listeners=[LostReplies(start)]
    )
    print(await outcome_of(create_handler(client, start), start.key))
    for number in range(PLAIN_WRITES):
        print(
            await outcome_of(
                client[DATABASE].plain.insert_one, {"process": start.name, "number": number}
            )
        )
    if start.is_async:
        await client.close()


if __name__ == "__main__":
    logging.disable()
    ctypes.CDLL(None).srand(
        os.getpid()
    )  # the driver's request ids, which would be the same in each process
    asyncio.run(run(ColdStart(**json.loads(sys.argv[1]))))
