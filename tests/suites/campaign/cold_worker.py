"""A process that makes one decorated call and then plain writes, and prints each outcome.

Started by `cold_starts` as `python -m tests.suites.campaign.cold_worker JSON`.
"""

import asyncio
import ctypes
import json
import logging
import os
import sys
from dataclasses import dataclass
from pathlib import Path

from pymongo.monitoring import CommandListener

from saferetry import App, AsyncMongoClient, MongoClient
from tests.suites.campaign.awaiting import resolve

DATABASE = "cold"
PLAIN_WRITES = 12


@dataclass(frozen=True)
class ColdStart:
    """The configuration of one cold start, passed as JSON on the command line."""

    name: str
    uri: str
    folder: str  # where the process requests faults from the proxy
    is_async: bool
    key: str
    first_call: str
    lost_replies: list[int]  # indexes into the sequence of all commands that the process sends


class LostReplies(CommandListener):
    """Asks `network.FaultProxy` to drop the replies listed in `ColdStart.lost_replies`."""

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

    app = App("cold", client, database=DATABASE)
    return app.once(key="key")(handle_async if start.is_async else handle)


async def outcome_of(function, argument):
    try:
        result = await resolve(function(argument))
    except Exception as exc:  # noqa: BLE001 - the campaign checks the outcome
        return f"raised {getattr(exc, 'code', None) or type(exc).__name__}"
    return "acknowledged" if getattr(result, "acknowledged", False) else f"returned {result}"


async def run(start):
    client_class = AsyncMongoClient if start.is_async else MongoClient
    client = client_class(
        start.uri, appName=start.name, w="majority", event_listeners=[LostReplies(start)]
    )
    print(await outcome_of(create_handler(client, start), start.key))
    for number in range(PLAIN_WRITES):
        document = {"process": start.name, "number": number}
        print(await outcome_of(client[DATABASE].plain.insert_one, document))
    if start.is_async:
        await client.close()


if __name__ == "__main__":
    logging.disable()
    # PyMongo takes request ids from rand(). Unseeded, they would be the same in every process.
    ctypes.CDLL(None).srand(os.getpid())
    asyncio.run(run(ColdStart(**json.loads(sys.argv[1]))))
