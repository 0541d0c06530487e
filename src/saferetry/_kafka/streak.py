"""The count of a topic's consecutive failed messages, which `stop_after` limits.

It is stored next to the offsets, in `saferetry_progress`:

    {_id: {app, topic}, row: <number of consecutive failures>}
"""

from __future__ import annotations

import time
from collections.abc import Mapping

from pymongo import ReturnDocument

from saferetry._driver.types import AnyCollection
from saferetry._steps import Steps

# Other consumers extend the streak unnoticed, but a write for each success would halve throughput.
_RESET_INTERVAL = 1.0  # seconds


class FailureStreak:
    """Counts a topic's consecutive failed messages across partitions, consumers and restarts."""

    def __init__(self, collection: AnyCollection, app: str, topic: str) -> None:
        self._collection = collection
        self._id = {"app": app, "topic": topic}
        self._reset_due_at = 0.0

    @property
    def database(self) -> str:
        """The name of the app's database."""
        return self._collection.database.name

    def increment(self) -> Steps[int]:
        """Count a failed message and return the new length of the streak."""
        self._reset_due_at = 0.0
        document: Mapping[str, int] = yield lambda: self._collection.find_one_and_update(
            {"_id": self._id},
            {"$inc": {"row": 1}},
            upsert=True,
            return_document=ReturnDocument.AFTER,
        )
        self._reset_due_at = 0.0  # again, in case another worker has reset it meanwhile
        return document["row"]

    def reset(self) -> Steps[None]:
        """End the streak after a message has been processed successfully."""
        now = time.monotonic()
        if now >= self._reset_due_at:
            self._reset_due_at = now + _RESET_INTERVAL
            yield lambda: self._collection.update_one({"_id": self._id}, {"$set": {"row": 0}})
