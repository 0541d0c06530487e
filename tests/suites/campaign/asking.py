"""Writes whose errors reach the application, which asks whether they may have been applied.

They use a client that gives up at once, so that every fault is like an outage beyond the retry
budget. Each stores a document under an `_id` of its own, by which the oracle checks the answer.

No write for which the answer was false may be stored. The campaign's summary counts the answers,
and its options `--faults 2000 --focus asks_what_has_happened` concentrate on them.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from pymongo import InsertOne, UpdateOne
from pymongo.errors import PyMongoError, ServerSelectionTimeoutError

from saferetry.errors import may_have_been_applied
from tests.suites.campaign.awaiting import resolve
from tests.suites.campaign.jobs import Event, WorkerLog

COLLECTION = "asked"
_WRITES_PER_CASE = 8  # enough to reach each command that a plan can choose for a fault
_PAUSE = 0.05  # seconds between two looks for a server
_MOST_PAUSES = 40
_INCREMENT = {"$inc": {"n": 1}}


def _merge(collection, tag):
    """The campaign has stored one file before the workers start."""
    pipeline = [{"$limit": 1}, {"$replaceWith": {"_id": tag}}, {"$merge": COLLECTION}]
    return collection.database.fs.files.aggregate(pipeline)


_WRITES = (
    lambda collection, tag: collection.insert_one({"_id": tag}),
    lambda collection, tag: collection.insert_many([{"_id": tag}, {}]),
    lambda collection, tag: collection.update_one({"_id": tag}, _INCREMENT, upsert=True),
    lambda collection, tag: collection.update_many({"_id": tag}, _INCREMENT, upsert=True),
    lambda collection, tag: collection.find_one_and_update({"_id": tag}, _INCREMENT, upsert=True),
    lambda collection, tag: collection.bulk_write(
        [InsertOne({"_id": tag}), UpdateOne({"_id": tag}, _INCREMENT)]
    ),
    lambda collection, tag: collection.database.command(
        "insert", COLLECTION, documents=[{"_id": tag}]
    ),
    _merge,
)


@dataclass(frozen=True, slots=True)
class Asker:
    """Makes the writes of a case in a worker, and logs the answer for each error."""

    collection: Any
    log: WorkerLog
    sleep: Callable[[float], Any]

    async def write(self, case: int) -> None:
        rng = random.Random(case)
        for number in range(_WRITES_PER_CASE):
            tag = f"{case}/{number}"
            try:
                await resolve(rng.choice(_WRITES)(self.collection, tag))
            except PyMongoError as exc:
                answer = may_have_been_applied(exc)
                self.log.write(Event.ASKED, case, answer, tag, repr(exc)[:300])
                if isinstance(exc, ServerSelectionTimeoutError):
                    await self._wait_for_server()

    async def _wait_for_server(self) -> None:
        """Keep the remaining writes from all failing before they have met their faults."""
        for _ in range(_MOST_PAUSES):
            if self.collection.database.client.topology_description.has_writable_server():
                return
            await resolve(self.sleep(_PAUSE))
